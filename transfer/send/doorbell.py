"""Record format of the doorbell ring, through which a worker reports written pages to its sidecar. Pure (no I/O).

``kvferry.transfer.native.Doorbell`` implements the ring. This module decodes its 32-byte records.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import NamedTuple

_RECORD = struct.Struct("<QIIIIII")


class Kind(IntEnum):
    """The type of a record in the shared-memory ring through which a worker tells its sidecar that KV pages are ready."""

    PAGES = 1
    """The worker has written layers [first_layer, first_layer + layers) of tokens [first_token, first_token + tokens)."""
    LAST = 2
    """The worker tells its sidecar that it has written all KV pages of this transfer.

    The layer and token fields of this message are ignored.
    """


class Announcement(NamedTuple):
    """A worker's report of written KV pages, as read from the shared-memory ring (doorbell) to its sidecar.

    It has not been validated, so ``kind`` may not be a member of :class:`Kind`. ``reserved`` is 0 in this version.
    """

    push: int
    first_layer: int
    layers: int
    first_token: int
    tokens: int
    kind: int
    reserved: int


def announcements(drained: bytes) -> Iterator[Announcement]:
    """Decode a worker's reports of ready KV pages from ``drained``, the bytes read from its shared-memory ring buffer."""
    return map(Announcement._make, _RECORD.iter_unpack(drained))
