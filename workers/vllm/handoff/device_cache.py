"""Makes one rank's KV cache on a GPU transferable, and tracks which of its blocks transfers still access.

KV is staged through pinned host memory, read by the sidecar's NIC with GPUDirect, or sent from GPU to GPU (a *direct path*).
"""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Protocol

from kvferry.common.protocol.features import OptionalFeature
from kvferry.errors import ConfigError, LayoutMismatchError, Stage, Where
from kvferry.kvstore.device_export import export_to_sidecar
from kvferry.layout import Layout
from kvferry.transfer.exchange.messages import PageState
from kvferry.workers.attachment import Attachment
from kvferry.workers.device.base import Device, DeviceEvent
from kvferry.workers.device.copier import Copier
from kvferry.workers.device.pages import DevicePages, choose_pool_layout
from kvferry.workers.device.slots import MIN_SLOTS
from kvferry.workers.features import report_off, report_on
from kvferry.workers.handoff.direct.paths import DirectPaths
from kvferry.workers.handoff.memory import StagedMemory, is_on_device
from kvferry.workers.vllm.cache.memory import CacheMemory, as_cache_memory
from kvferry.workers.vllm.metadata import LoadHold
from kvferry.workers.vllm.packing.packer import Packer
from kvferry.workers.vllm.settings import Settings

log = logging.getLogger(__name__)


class Work(Protocol):
    def done(self) -> bool: ...


class DeviceCache:
    """Prepares a rank's KV cache for transfers, either through a staging pool in pinned host memory or from GPU to GPU.

    Only the engine thread may use it.

    Args:
        memory: The KV cache, which may be given as a flat uint8 tensor.
        layout: The cache's layout, unless ``is_packed`` is set.
        create_packer: Given the staging pool's layout, returns the packer, which gathers slices of KV into that pool for
            resharding.
        is_packed: Whether every hand-off must use the packer. ``layout`` then describes only the staging pool's blocks.
        primary: The rank's first staging pool, if this is its second. They share the copy threads and the holds on blocks.

    Attributes:
        pool_layout: The staging pool's layout, which is announced to the sidecar.
        detail: Why sends go through host memory although GPUDirect was requested.
        direct: The GPU-to-GPU transports, or None if the ``device_path`` setting is "staged".
        step_start: The device event recorded before the kernels of the latest non-empty step, if several steps can be in flight.

    Raises:
        ConfigError: The ``staging_bytes`` setting is too small, or GPU-to-GPU transfers are required but cannot work.
    """

    direct: DirectPaths | None = None
    step_start: DeviceEvent | None = None

    def __init__(
        self,
        device: Device,
        memory: CacheMemory | DevicePages,
        layout: Layout,
        settings: Settings,
        create_packer: Callable[[Layout], Packer] | None = None,
        *,
        is_packed: bool = False,
        primary: DeviceCache | None = None,
    ) -> None:
        memory = as_cache_memory(memory)
        num_slots = min(settings.staging_bytes // layout.block_bytes, max(layout.blocks, MIN_SLOTS))
        if num_slots < MIN_SLOTS:
            raise ConfigError(
                f"staging_bytes is too small: {settings.staging_bytes}",
                why=f"the staging pool needs at least {MIN_SLOTS} blocks of {layout.block_bytes} bytes",
                hint="Raise it in kv_connector_extra_config.",
            )
        self.copier: Copier = primary.copier if primary else Copier(device, is_urgent=True)
        self.pool_layout = choose_pool_layout(layout, num_slots, is_exported=settings.gpudirect)
        pages = [] if is_packed else memory.view_pages(layout)
        self.memory = StagedMemory(self.copier, pages, self.pool_layout, has_device=any(map(is_on_device, memory.buffers)))
        if settings.is_direct:
            self.direct = DirectPaths(settings.device_path, self.copier, pages, layout)
        self.packer = create_packer(self.pool_layout) if create_packer else None
        self.packing_obstacle = "" if self.packer else "the rank has no packer"
        self.is_packed = is_packed
        self.detail = ""
        self._exported = (memory.buffers[0], layout.blocks) if settings.gpudirect else None
        self._export: socket.socket | None = None
        self._holds: dict[int | LoadHold, Sequence[Work]] = primary._holds if primary else {}

    def use(self, attachment: Attachment | None, socket_dir: Path | None) -> None:
        """Switch to a sidecar's shared memory for staging KV between the GPU and the network, and pin that memory.

        With GPUDirect, also export the GPU's KV cache to the sidecar as a dma-buf.
        """
        self.memory.in_place = None
        self.memory.use(attachment.arena.array if attachment else None)
        if self.direct is not None:
            if attachment is None:
                self.direct.detach()
            else:
                self.direct.attach(socket_dir, attachment.attached.attachment)
        if self._export is not None:
            self._export.close()
        self._export = None
        if self._exported is not None and attachment is not None and socket_dir is not None:
            try:
                fd, offset = self.copier.device.export_dma_buf(self._exported[0])
                try:
                    self._export = export_to_sidecar(socket_dir, attachment.attached.attachment, fd, offset, self._exported[1])
                finally:
                    os.close(fd)
            except (RuntimeError, OSError) as error:
                self.detail = f"GPUDirect unavailable: {error}"
                report_off(OptionalFeature.GPUDIRECT, f"the KV cache cannot be exported: {error}")
            else:
                self.memory.in_place = PageState.ON_DEVICE
                self.detail = ""
                report_on(OptionalFeature.GPUDIRECT)
                log.info("sending KV with GPUDirect")

    def get_packer(self) -> Packer:
        """Return the :class:`Packer`, which gathers slices of KV into staging slots for peers with another sharding.

        Raises LayoutMismatchError if this rank cannot reshard.
        """
        if self.packer is None:
            where = Where(stage=Stage.HANDOFF)
            raise LayoutMismatchError("the KV cache cannot be resharded", where=where, why=self.packing_obstacle)
        return self.packer

    def hold_until(self, hold: int | LoadHold, work: Sequence[Work]) -> None:
        """Keep vLLM from reusing a set of KV blocks until all copies and transfers in ``work`` have ended.

        The scheduler has taken extra references on those blocks, under the ID ``hold``. Once ``work`` has ended, this rank
        reports that ID, so that the scheduler can drop the references.
        """
        self._holds[hold] = [*self._holds.get(hold, ()), *work]

    def take_released(self) -> tuple[int | LoadHold, ...]:
        """Return and clear the holds whose blocks this rank no longer accesses.

        A hold is a set of extra references with which the scheduler keeps blocks allocated while a transfer may access them.
        """
        if not self._holds:
            return ()
        released = tuple(hold for hold, work in self._holds.items() if all(each.done() for each in work))
        for hold in released:
            del self._holds[hold]
        return released

    def close(self) -> None:
        self.use(None, None)
        if self.direct is not None:
            self.direct.close()
        self.memory.close()
