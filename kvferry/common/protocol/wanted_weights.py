"""The messages by which routers leave a copy of their wanted weights on each instance, and have it examine a checkpoint. Pure.

A router that restarts without a shared directory recovers the wanted version from these copies. Peers of other releases read
the messages, so only add optional fields.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Literal

from msgspec import Meta, Struct, field

PATH = "/v1/kvferry/weights"
"""Takes a :class:`Query`, which is signed like a withdrawal, and returns a :class:`Reply`."""
CONTROL_PATH = "/v1/kvferry/control"
"""Takes a :class:`Control` on vLLM, which is signed in the same way."""
REVISION_HEADER = "x-kvferry-wanted"
"""Has the revision of the instance's :class:`Copy` in the response to a health check."""
REQUIRED_HEADER = "x-kvferry-required-weights"
"""Has the wanted version, percent-encoded, in a request. An instance with other weights refuses that request."""
MEMORY_RELEASED_FIELD = "kvferry_memory_released"
"""Is in SGLang's ``/model_info`` while a part of its memory is released."""
WHOLE_FIELD = "kvferry_must_be_whole"
"""Is in the ``manifest`` of a router's call of SGLang's ``/update_weights_from_disk``."""
MAX_HANDLE_CHARS = 32 << 10
MAX_VERSION_CHARS = 180
"""The longest version that vLLM's weight status reports without hashing it."""


class Copy(Struct, frozen=True):
    """A router's order, which the instance only keeps. The higher ``revision`` wins, and 0 means that there is none."""

    revision: Annotated[int, Meta(ge=0, lt=1 << 53)] = 0
    order: Annotated[bytes, Meta(max_length=1 << 17)] = b""
    signature: Annotated[str, Meta(max_length=64)] = ""


class Query(Struct, frozen=True):
    """Offers the instance a copy. Unless ``checkpoint`` is None, it examines that or ``handle``, and its first checkpoint."""

    copy: Copy = Copy()
    checkpoint: Annotated[str, Meta(max_length=4096)] | None = None
    handle: Annotated[str, Meta(max_length=MAX_HANDLE_CHARS)] = ""


class Reply(Struct, frozen=True):
    """The instance's copy, and the outcome for a checkpoint: either ``digest`` or ``problem``, or neither if it is not local.

    A handle has no digest. ``origin`` is the digest of the checkpoint from which the instance has started, if that is local.
    """

    copy: Copy
    digest: str = field(default="", name="files_digest")
    problem: str = ""
    origin: str = ""


class Action(StrEnum):
    CHECK = "check"
    PAUSE = "pause"
    LOAD = "load"
    RESUME = "resume"


class Control(Struct, frozen=True):
    """One step of an update. A pause has ``in_flight``, and a load has ``version`` and either ``checkpoint`` or ``handle``."""

    action: Action
    in_flight: Literal["wait", "keep", "abort"] = "wait"
    version: str = ""
    checkpoint: str = ""
    handle: str = ""
