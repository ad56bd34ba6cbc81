"""Says why the router cannot follow an instance's cache. Instances with one fault get one text, and share a warning. Pure."""

from __future__ import annotations

import re

import msgspec

from kvferry.errors import KvferryError

EMPTY = "its cache feed ends without a snapshot"
_STATUS = re.compile(r"returned HTTP (\d+)")
_LOSS = ", so the router must guess what it caches"


def describe_status(status: int) -> str:
    return f"its cache feed returns HTTP {status}"


def describe_error(error: Exception) -> str:
    """Describe the failure of a request for a feed."""
    if isinstance(error, TimeoutError):
        return "its cache feed is silent, as behind a proxy that buffers responses"
    if isinstance(error, msgspec.DecodeError | ValueError):
        return "its cache feed is malformed"
    if isinstance(error, KvferryError) and (status := _STATUS.search(error.why)):
        return describe_status(int(status[1]))
    return "the connection to its cache feed fails"


def describe_loss(fault: str) -> str:
    return fault + _LOSS


def is_loss(reason: str) -> bool:
    """Return whether a text ends with the result of :func:`describe_loss`."""
    return reason.endswith(_LOSS)


def describe_fallback(fault: str, retry_seconds: float) -> str:
    return f"{fault}; the router reads a weaker source, and tries the feed again every {retry_seconds / 60:.0f} minutes"
