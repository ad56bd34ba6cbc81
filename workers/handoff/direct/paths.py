"""Opens the device-to-device transfer paths (RDMA, NIXL) that a rank's ``device_path`` setting selects."""

from __future__ import annotations

import logging
import secrets
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import wait
from pathlib import Path
from typing import NamedTuple

from kvferry.common.protocol.features import OptionalFeature
from kvferry.common.supervisor import restarting
from kvferry.errors import ConfigError, KvferryError
from kvferry.layout import Layout
from kvferry.transfer.exchange.messages import Exposed
from kvferry.transfer.verbs.device import has_rdma_stack
from kvferry.types import DevicePath
from kvferry.workers.device.cache_map import CacheMap, map_cache
from kvferry.workers.device.copier import Copier
from kvferry.workers.device.pages import DevicePages
from kvferry.workers.features import report_off, report_on
from kvferry.workers.handoff.direct.dmabufs import Export
from kvferry.workers.handoff.direct.loans import describe_cache
from kvferry.workers.handoff.direct.nixl import NixlReader
from kvferry.workers.handoff.direct.pattern import Pattern

log = logging.getLogger(__name__)

_DETACHED = "the engine has no sidecar"
_UNREGISTERED = "the engine has released the memory of its KV cache"
_RECALL_SECONDS = 10.0
_CHECK_SECONDS = 2.0


class View(NamedTuple):
    """The KV arrays of one KV cache ``group`` that share a ``layout``, and so are sent together from GPU to GPU."""

    group: int
    pages: Sequence[DevicePages]
    layout: Layout


class DirectPaths:
    """Manages the transports (paths) that transfer a rank's KV directly between GPUs: RDMA and NIXL.

    ``pages`` has the KV cache's arrays, and ``layout`` describes them. A cache with several KV cache groups passes ``views``
    instead, each of which is a set of arrays with one layout.

    Create the object on the thread that queues the engine's kernels. All methods block.

    Attributes:
        obstacles: Maps each transport, in order of preference, to the reason why this rank cannot use it, or to "" if it can.
        caches: Where each view's arrays lie in device memory. It is empty if neither transport can address the cache.
        on_lent: Called on another thread if RDMA becomes usable late, after the rank has attached to its sidecar.

    Raises:
        ConfigError: The transport that ``setting`` requires cannot work for this cache.
    """

    def __init__(
        self,
        setting: DevicePath,
        copier: Copier,
        pages: Sequence[DevicePages],
        layout: Layout,
        views: Mapping[int, View] | None = None,
    ) -> None:
        self.setting = setting
        self.copier = copier
        self.is_required = setting is not DevicePath.AUTO
        self.obstacles = dict.fromkeys((setting,) if self.is_required else (DevicePath.RDMA, DevicePath.NIXL), _DETACHED)
        self.views = views or {0: View(0, pages, layout)}
        self.caches: dict[int, CacheMap] = {}
        self.reader: NixlReader | None = None
        self.exports: dict[int, Export] = {}
        self.on_lent: Callable[[], None] = lambda: None
        self._lock = threading.Lock()  # Keeps detach() from racing with a background export of the cache to the sidecar.
        self._detached = threading.Event()
        self._token = 0
        self._is_registered = False
        try:
            caches = {number: map_cache(copier.device, view.pages, view.layout) for number, view in self.views.items()}
            self.patterns = {number: Pattern(copier, cache) for number, cache in caches.items()}
            for number, cache in caches.items():
                self.patterns[number].write_spare().result()
                # If the configuration requires RDMA, check now that the device can export dma-bufs. Otherwise the engine would
                # start and then refuse every hand-off.
                if setting is DevicePath.RDMA:
                    Export.check(copier.device, cache)
        except (ValueError, RuntimeError, KvferryError) as error:
            for path in self.obstacles:
                self._give_up(path, error)
            self._report()
            return
        self.caches = caches
        self.register()

    def register(self) -> bool:
        """Register the KV cache for device-to-device transfers. Return False if it already is registered, or cannot be.

        After a result of True, the caller must reconnect to the sidecar, which learns of the registration only when a session
        starts.
        """
        if not self.caches or self._is_registered:
            return False
        self._token = 1 + secrets.randbits(62)
        self._is_registered = True
        if DevicePath.NIXL in self.obstacles:
            try:
                self.reader = NixlReader(self.copier.device, *self.caches.values())
            except RuntimeError as error:
                self._give_up(DevicePath.NIXL, error)
            else:
                self.obstacles[DevicePath.NIXL] = ""
        return True

    def unregister(self) -> None:
        """Deregister the cache from RDMA and NIXL, so that the engine can remap its memory. No block may be in transfer."""
        if self._is_registered:
            recalled = [export.close() for export in self.exports.values()]
            self.close()
            self._is_registered = False
            self.reader = None
            self.obstacles.update(dict.fromkeys(self.obstacles, _UNREGISTERED))
            # Wait for the sidecar to deregister the cache, because its registration keeps the old memory allocated.
            wait(recalled, _RECALL_SECONDS)

    def attach(self, pool_dir: Path | None, attachment: int) -> None:
        """Share the GPU KV cache with the sidecar for GPUDirect RDMA. Call this after each (re)connect, before any hand-off."""
        self.detach()
        if not self.caches or not self._is_registered or pool_dir is None or DevicePath.RDMA not in self.obstacles:
            return
        self._detached = threading.Event()
        session = pool_dir, attachment, self._detached
        had_stack = has_rdma_stack()
        error = self._lend(*session)
        if isinstance(error, OSError) and not had_stack:
            threading.Thread(target=self._lend_later, args=session, name="kvferry-lend", daemon=True).start()

    def detach(self) -> None:
        with self._lock:
            self._detached.set()
            exports = self.exports
            self.exports = {}
        for export in exports.values():
            self.obstacles[DevicePath.RDMA] = _DETACHED
            export.close()

    def describe(self) -> list[Exposed]:
        """Return the messages that tell the sidecar how peers can read this rank's KV cache directly: by RDMA, NIXL or both.

        Tensors with the same cache group and layout share one message. The list is empty if neither transport is usable.
        """
        paths = tuple(path for path, obstacle in self.obstacles.items() if not obstacle)
        described = []
        if paths:
            for number, cache in self.caches.items():
                description = describe_cache(cache, self.reader.metadata) if self.reader else b""
                layout = cache.layout.to_json() if number else ""
                group = self.views[number].group
                exposed = Exposed(self._token, paths, cache.spare, description, number, group, layout)
                described.append(exposed)
        return described

    def close(self) -> None:
        self.detach()
        if self.reader is not None:
            self.reader.close()

    def _lend(self, pool_dir: Path, attachment: int, detached: threading.Event) -> Exception | None:
        """Export the whole GPU cache to the sidecar as dma-bufs. Return the error if that fails, and otherwise None.

        All exports are closed again if one fails, or if the sidecar session ends meanwhile.
        """
        exports = {}
        failure = None
        try:
            for number, cache in self.caches.items():
                exports[number] = Export(self.copier.device, cache, pool_dir, attachment, number)
        except (RuntimeError, OSError) as error:
            failure = error
        with self._lock:
            if failure or detached.is_set():
                for export in exports.values():
                    export.close()
                exports = {}
            if detached.is_set():
                return failure
            self.exports = exports
            self.obstacles[DevicePath.RDMA] = str(failure or "")
        if failure:
            level = logging.ERROR if self.is_required else logging.WARNING
            log.log(level, "the direct path rdma is unavailable%s: %s", ", so hand-offs are refused" * self.is_required, failure)
        self._report()
        return failure

    @restarting("the wait for RDMA")
    def _lend_later(self, pool_dir: Path, attachment: int, detached: threading.Event) -> None:
        """Wait until the kernel has loaded its RDMA subsystem, and then export the GPU's KV cache to the sidecar for RDMA."""
        while not detached.wait(_CHECK_SECONDS):
            if has_rdma_stack():
                if self._lend(pool_dir, attachment, detached) is None:
                    self.on_lent()
                return

    def _report(self) -> None:
        """Report the GPU-to-GPU transfer feature as on, or as off with the reasons.

        With the ``device_path`` setting "auto", falling back to transfers through host memory is not an error.
        """
        if all(self.obstacles.values()):
            reason = "; ".join(f"{path.value}: {obstacle}" for path, obstacle in self.obstacles.items())
            report_off(OptionalFeature.DIRECT_PATH, reason, is_expected=not self.is_required)
        else:
            report_on(OptionalFeature.DIRECT_PATH)

    def _give_up(self, path: DevicePath, error: Exception) -> None:
        if self.is_required:
            hint = "Set device_path to auto or staged, or see kvferry doctor --gpu."
            raise ConfigError(f"device_path is {path.value}, which cannot be used", why=str(error), hint=hint) from error
        self.obstacles[path] = str(error)
        log.warning("the direct path %s is unavailable: %s", path.value, error)
