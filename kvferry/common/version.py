"""Reads the version of the installed kvferry package."""

from functools import cache


@cache
def read_version() -> str:
    """Return the version in the package's metadata, or ``0+unknown`` for a source tree that is not installed."""
    from importlib import metadata  # This module is slow to import, and most processes never need the version.

    try:
        return metadata.version("kvferry")
    except metadata.PackageNotFoundError:
        return "0+unknown"
