"""Sets up and closes GPU-to-GPU transports (RDMA or NIXL) for a client's KV cache, without blocking the event loop."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence

from kvferry.errors import ConfigError, KvferryError
from kvferry.layout import Layout
from kvferry.types import DevicePath
from kvferry.workers.client.handoff.groups import GroupedCache
from kvferry.workers.device.adapters import open_device
from kvferry.workers.device.copier import Copier
from kvferry.workers.device.pages import DevicePages
from kvferry.workers.handoff.direct.paths import DirectPaths, View
from kvferry.workers.session.tasks import await_or_stop, run_blocking

log = logging.getLogger(__name__)


class BlocksHeldError(RuntimeError):
    """A device-to-device receive has failed with ``error``, but can still write its blocks until its ``done()`` is true.

    This class does not derive from KvferryError, because code that catches KvferryError may assume that the blocks are free.
    """

    def __init__(self, error: KvferryError) -> None:
        super().__init__(error)
        self.error = self.__cause__ = error

    def __str__(self) -> str:
        return f"the hand-off has failed, but its blocks can be written until it is done: {self.error}"


def expose_groups(setting: DevicePath, cache: GroupedCache) -> dict[int, View] | None:
    """Describe the cache's arrays for device-to-device transfers, or return None if they must be staged in host memory.

    Raises ConfigError instead if ``setting`` requires a direct path.
    """
    try:
        return cache.describe_views()
    except ConfigError as error:
        if setting is not DevicePath.AUTO:
            hint = "Set device_path to auto or staged."
            raise ConfigError(f"device_path is {setting.value}, which cannot be used", why=error.what, hint=hint) from None
        log.warning("hand-offs are staged, because %s", error.what)
        return None


async def open_paths(
    setting: DevicePath, pages: Sequence[DevicePages], layout: Layout, views: Mapping[int, View] | None = None
) -> DirectPaths:
    """Set up GPU-to-GPU transfers (RDMA, NIXL) for the KV cache in ``pages``, as well as copies to and from host memory.

    Raises ConfigError if ``setting`` requires a transport that does not work with this cache.
    """
    copier = Copier(open_device(pages[0]))
    opened = list[DirectPaths]()

    def register() -> None:
        copier.device.bind_thread()
        opened.append(DirectPaths(setting, copier, pages, layout, views))

    try:
        await run_blocking(register)
    except BaseException:
        for paths in opened:
            await close_paths(paths)
        copier.close()
        raise
    return opened[0]


async def close_paths(paths: DirectPaths) -> None:
    """Close a cache's RDMA and NIXL paths without waiting for a peer.

    If a transfer is unfinished, the thread that waits for it keeps the cache's memory allocated, so late writes are safe.
    """
    try:
        closing = asyncio.get_running_loop().run_in_executor(None, paths.close)
    except RuntimeError:
        # No new thread can start while the interpreter exits, so close the RDMA and NIXL transports on the current thread.
        paths.close()
    else:
        await await_or_stop(closing)
