"""One rank's KV cache on a device, and its staging pool in the sidecar's arena."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from kvferry import logs
from kvferry.errors import ConfigError, PeerUnavailableError, Stage, Where
from kvferry.layout import Layout
from kvferry.workers.attachment import Attachment
from kvferry.workers.device.base import Device
from kvferry.workers.device.copier import Copier
from kvferry.workers.device.pages import Bytes, DevicePages, PageCopy, view_pages
from kvferry.workers.device.pool import StagingPool
from kvferry.workers.device.slots import MIN_SLOTS
from kvferry.workers.vllm.settings import Settings
from kvferry.workers.vllm.staging.gpudirect import GpuDirect

__all__ = ["DeviceCache"]

log = logging.getLogger(__name__)

# Large enough to amortize a segment's RPCs, and small enough that the last upload adds only a few milliseconds.
_MAX_SEGMENT_BYTES = 128 << 20


class _Session(NamedTuple):
    attachment: Attachment
    memory: Bytes
    pages: list[Bytes]


class DeviceCache:
    """The KV cache ``memory``, a flat uint8 tensor with ``layout``.

    Attributes:
        pool: The staging slots. They outlive sidecar sessions, because a new session may map the same arena.
        pool_layout: The layout to announce to the sidecar, in which a block is a slot.
        max_segment_blocks: The number of blocks to receive or prefetch under one lease.

    Raises:
        ConfigError: ``staging_bytes`` is too small.
    """

    def __init__(self, device: Device, memory: DevicePages, layout: Layout, settings: Settings) -> None:
        num_slots = min(settings.staging_bytes // layout.block_bytes, max(layout.blocks, MIN_SLOTS))
        if num_slots < MIN_SLOTS:
            raise ConfigError(
                f"staging_bytes is too small: {settings.staging_bytes}",
                why=f"the staging pool needs at least {MIN_SLOTS} blocks of {layout.block_bytes} bytes",
                hint="Raise it in kv_connector_extra_config.",
            )
        self.copier = Copier(device)
        self.pool = StagingPool(num_slots)
        self.pool_layout = replace(layout, blocks=num_slots)
        self.max_segment_blocks = min(self.pool.max_lease, max(1, _MAX_SEGMENT_BYTES // layout.block_bytes))
        self.gpudirect = GpuDirect(device, memory, layout.blocks) if settings.gpudirect else None
        self._pages = view_pages(memory, layout)
        self._session: _Session | None = None
        self._holds: dict[int, Sequence[Future[None]]] = {}

    def use(self, attachment: Attachment | None, socket_dir: Path | None) -> None:
        """Move the pool to a session's arena and pin it. Engine thread only."""
        previous, self._session = self._session, None
        if previous is not None:
            self.copier.unpin(previous.memory)
        if self.gpudirect is not None:
            self.gpudirect.close()
        if attachment is None:
            return
        memory = attachment.arena.array[: self.pool_layout.pool_bytes]
        is_pinned = self.copier.pin(memory)
        log.info("staging pool ready: %s", logs.shown(blocks=self.pool_layout.blocks, bytes=memory.nbytes, pinned=is_pinned))
        self._session = _Session(attachment, memory, view_pages(memory, self.pool_layout))
        if self.gpudirect is not None and socket_dir is not None:
            self.gpudirect.export(socket_dir, attachment.attached.attachment)

    def build_copy(self, attachment: Attachment, blocks: Sequence[int], slots: Sequence[int]) -> PageCopy:
        """Pair blocks with slots in a session's arena. Raises PeerUnavailableError if the pool has left it."""
        if (session := self._session) is None or session.attachment is not attachment:
            raise PeerUnavailableError("the engine lost its daemon", where=Where(stage=Stage.HANDOFF))
        return PageCopy(self._pages, blocks, session.pages, slots)

    def hold_until(self, hold: int, work: Sequence[Future[None]]) -> None:
        """Release one of the scheduler's holds once ``work`` is done. Engine thread only."""
        self._holds[hold] = work

    def take_released(self) -> tuple[int, ...]:
        """Return and clear the holds whose blocks this rank no longer reads. Engine thread only."""
        released = tuple(hold for hold, work in self._holds.items() if all(each.done() for each in work))
        for hold in released:
            del self._holds[hold]
        return released

    def close(self) -> None:
        self.use(None, None)
        self.copier.close()
