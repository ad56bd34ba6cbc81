"""The native core's RDMA data path, which runs over queue pairs set up in Python."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvferry.errors import ConfigError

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
    except ImportError:  # The core was built without the libibverbs headers.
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
    """Raise ConfigError unless the native core was built with RDMA support."""
    if VerbsLink is None:
        raise ConfigError(
            "RDMA transfers require the native core with libibverbs support",
            why="the native core was built without infiniband/verbs.h",
            hint="Install libibverbs-dev. Then repeat your pip install with --force-reinstall --no-deps --no-cache-dir.",
        )
