"""The pure-Python fallback for the native core. It has the same API, protocol and validation, but is much slower.

Each endpoint has one lock and one I/O thread, which works in short steps while holding the lock. No transfer can therefore modify
memory while another thread holds it. Revoking write access, cancelling a transfer, closing a connection and deregistering memory
all rely on this.

Read ``endpoint`` first. A *link* is a connection from an *initiator* (modules ``link*``) to a *target* (modules ``target_*``).
The initiator submits *batches*, which are lists of byte ranges to write or read, and sends them in *slices* of bounded size. A
*window* is the bytes that a peer may write, and a *note* is a control message.
"""

from __future__ import annotations

from kvferry.transfer.native.fallback.copying import checksums, copy
from kvferry.transfer.native.fallback.doorbell import Doorbell, create_doorbell
from kvferry.transfer.native.fallback.endpoint import Endpoint
from kvferry.transfer.native.fallback.link import Link
from kvferry.transfer.native.fallback.ring import create_ring

__all__ = ["Doorbell", "Endpoint", "Link", "checksums", "copy", "create_doorbell", "create_ring"]
