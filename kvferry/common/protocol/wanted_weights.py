"""The messages by which routers leave a copy of their wanted weights on each instance, and have it examine a checkpoint. Pure.

A router that restarts without a shared directory recovers the wanted version from these copies. Peers of other releases read
the messages, so only add optional fields.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct, field

PATH = "/v1/kvferry/weights"
"""Takes a :class:`Query`, which is signed like a withdrawal, and returns a :class:`Reply`."""
REVISION_HEADER = "x-kvferry-wanted"
"""Has the revision of the instance's :class:`Copy` in the response to a health check."""
MAX_VERSION_CHARS = 180
"""The longest version that vLLM's weight status reports without hashing it."""


class Copy(Struct, frozen=True):
    """A router's order, which the instance only keeps. The higher ``revision`` wins, and 0 means that there is none."""

    revision: Annotated[int, Meta(ge=0, lt=1 << 53)] = 0
    order: Annotated[bytes, Meta(max_length=1 << 16)] = b""
    signature: Annotated[str, Meta(max_length=64)] = ""


class Query(Struct, frozen=True):
    """Offers the instance a copy. If ``checkpoint`` is set, the instance also examines that directory."""

    copy: Copy = Copy()
    checkpoint: Annotated[str, Meta(max_length=4096)] = ""


class Reply(Struct, frozen=True):
    """The instance's copy, and the outcome for a checkpoint: either ``digest`` or ``problem``, or neither if it is not local."""

    copy: Copy
    digest: str = field(default="", name="files_digest")
    problem: str = ""
