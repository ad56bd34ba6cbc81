"""The native core's RDMA data path, which runs over queue pairs set up in Python.

The pure-Python fallback has no RDMA support, because it would be far too slow to benefit from an RDMA NIC.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvferry.errors import ConfigError
from kvferry.transfer import native

if TYPE_CHECKING:
    from kvferry.native._core import PieceTable as PieceTable  # noqa: PLC0414 - other modules use it, but it is not public
    from kvferry.native._core import (
        VerbsLink,
        connect_pair,
        connect_verbs,
        end_served_rail,
        post_writes,
        register_iova,
        serve_verbs,
        served_rails,
        try_pair,
    )
else:
    try:
        from kvferry.native._core import (
            PieceTable,
            VerbsLink,
            connect_pair,
            connect_verbs,
            end_served_rail,
            post_writes,
            register_iova,
            serve_verbs,
            served_rails,
            try_pair,
        )
    except ImportError:  # kvferry's C++ extension is missing or was built without the libibverbs headers.
        VerbsLink = connect_pair = connect_verbs = post_writes = register_iova = serve_verbs = served_rails = try_pair = None
        PieceTable = end_served_rail = None

__all__ = [
    "VerbsLink",
    "connect_pair",
    "connect_verbs",
    "end_served_rail",
    "post_writes",
    "register_iova",
    "require_core",
    "serve_verbs",
    "served_rails",
    "try_pair",
]


def require_core() -> None:
    """Raise ConfigError unless the native core is in use and was built with RDMA support."""
    is_core = native.DETAIL == "native core"
    if VerbsLink is None or not is_core:
        raise ConfigError(
            "RDMA transfers require the native core with libibverbs support",
            why="the native core was built without infiniband/verbs.h" if is_core else native.describe_implementation(),
            hint="Install libibverbs-dev and a C++ compiler, and leave KVFERRY_NATIVE unset. "
            "Then repeat your pip install with --force-reinstall --no-deps --no-cache-dir.",
        )
