"""The native core's RDMA data path, which runs over queue pairs set up in Python."""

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

__all__ = [
    "PieceTable",
    "VerbsLink",
    "connect_pair",
    "connect_verbs",
    "end_served_rail",
    "post_writes",
    "register_iova",
    "serve_verbs",
    "served_rails",
    "try_pair",
]
