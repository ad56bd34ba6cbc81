"""Loads the NIXL library, registers a KV cache with it, and wraps the few calls that a READ needs.

It calls NIXL's bindings and not the ``nixl_agent`` class above them, which makes the progress thread spin on a core and releases
a transfer, finished or not, when its handle is garbage-collected. Here a handle is a plain integer.
"""

from __future__ import annotations

import ctypes
import importlib
import logging
import os
import secrets
import sys
import threading
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np

from kvferry.errors import ConfigError, ProtocolError
from kvferry.workers.device.pages import DevicePages, Indices

_log = logging.getLogger(__name__)

_BACKEND_VARIABLE = "KVFERRY_NIXL_BACKEND"
# The delay of each backend's progress thread, in microseconds. UCX's progress thread wakes on events, so this is only its
# timeout. It is long, because a thread that wakes during a read contends with the reader for UCX's lock. libfabric's thread
# polls, and sleeps this long when idle.
_PROGRESS_DELAYS = {"UCX": 2_000_000, "LIBFABRIC": 100}
# These settings make UCX use a mutex instead of a spinlock, and connect without blocking, so that an unreachable host does not
# keep that lock held. UCX_* environment variables override them.
_UCX_SETTINGS = "USE_MT_MUTEX=y,TCP_CONN_NB=y"
# Turn off UCX's emulation of READs through host memory, which it would use without NVLink or GPUDirect RDMA. It gains nothing
# over kvferry's own host staging, and the process being read aborts if its reader dies during an emulated READ over TCP. Without
# emulation the read fails, and the load falls back to staging.
_UCX_VRAM_SETTINGS = f"{_UCX_SETTINGS},PROTO_EMULATION_ENABLE=n"
_NAME_BYTES = 16
# The metadata sent to peers is a header (agent name and CRC-32) followed by a msgpack Registration.
_HEADER_BYTES = _NAME_BYTES + 4


class Extents(NamedTuple):
    """The byte ranges of a NIXL read: source addresses in the peer's memory, local destination addresses, and sizes."""

    remote: Indices
    local: Indices
    sizes: Indices


class Registration(msgspec.Struct, frozen=True):
    """What a peer needs to read a rank's cache. ``blob`` is NIXL's own metadata: addresses and memory keys."""

    backend: str
    is_vram: bool
    device_id: int
    blob: bytes


def list_packages(cuda: str | None, hip: str | None) -> list[str]:
    """Return the Python packages that may provide NIXL for torch's CUDA or HIP version, best first.

    The plain ``nixl`` package comes last. It is either built from source or forwards to a CUDA-specific package.
    """
    if hip:
        return ["nixl_rocm", "nixl"]
    return [f"nixl_cu{cuda.partition('.')[0]}", "nixl"] if cuda else ["nixl_cu13", "nixl_cu12", "nixl"]


def choose_backends(setting: str, has_efa: bool) -> list[str]:
    """Return the NIXL backends to try, in order. UCX covers NVLink, InfiniBand and RoCE, and LIBFABRIC covers EFA."""
    name = setting.strip().upper()
    if name in ("", "AUTO"):
        return ["LIBFABRIC", "UCX"] if has_efa else ["UCX"]
    if name not in _PROGRESS_DELAYS:
        raise RuntimeError(f"{_BACKEND_VARIABLE} cannot be {setting!r}. Set it to auto, UCX or LIBFABRIC.")
    return [name]


def read_agent_name(metadata: bytes) -> str:
    """Return the name of the agent that made ``metadata``, without validating the rest."""
    return metadata[:_NAME_BYTES].hex()


class _TableLock:
    """A reader-writer lock around NIXL calls, so that threads never wait for NIXL's own lock on its table of peers.

    With libfabric, posting a transfer can hold NIXL's lock for as long as a frozen peer delays its handshake. A thread that then
    waits inside NIXL to add or remove a peer blocks all new transfers. Some NIXL calls, such as releasing a handle or removing a
    peer, also keep the GIL while they wait, which would stall the whole rank. Waiting for this lock does neither.

    ``with`` takes it in shared mode, and :meth:`changing` in exclusive mode.
    """

    def __init__(self) -> None:
        self._free = threading.Condition(threading.Lock())
        self._num_users = 0

    def __enter__(self) -> None:
        with self._free:
            self._num_users += 1

    def __exit__(self, *_: object) -> None:
        with self._free:
            self._num_users -= 1
            self._free.notify_all()

    @contextmanager
    def changing(self) -> Iterator[None]:
        with self._free:
            self._free.wait_for(lambda: not self._num_users)
            yield


class NixlAgent:
    """One NIXL agent, with which flat uint8 ``allocations`` on one device are registered. It is thread-safe.

    Every calling thread must have bound the device. NIXL's progress thread serves peers while the engine computes. No call waits
    for a peer with the GIL held. NIXL's exceptions, which have no common base class, pass through the methods.

    Raises:
        RuntimeError: NIXL is not installed, or cannot register the memory.
    """

    def __init__(self, allocations: Sequence[DevicePages]) -> None:
        self._nixl = _import_bindings()
        self._allocations = allocations  # Keep a reference, because NIXL does not keep registered memory alive.
        self._table = _TableLock()
        self.name = secrets.token_hex(_NAME_BYTES)
        first = allocations[0]
        is_vram = not isinstance(first, np.ndarray) and first.device.type != "cpu"
        device_id = (first.device.index or 0) if is_vram else 0
        regions = [(_find_address(each), each.nbytes, device_id, "") for each in allocations]
        self._regions = self._nixl.nixlRegDList(self._get_segment(is_vram), regions)
        backends = choose_backends(os.environ.get(_BACKEND_VARIABLE, ""), is_vram and _has_efa())
        for backend in backends:
            try:
                self._agent = self._register(backend, _UCX_VRAM_SETTINGS if is_vram else _UCX_SETTINGS)
                self.registration = Registration(backend, is_vram, device_id, self._agent.getLocalMD())
                break
            except Exception as error:
                problem = f"NIXL cannot register the cache as {'VRAM' if is_vram else 'DRAM'} with its {backend} backend: {error}"
                if backend == backends[-1]:
                    hint = f"NIXL has logged the cause to stderr. {_BACKEND_VARIABLE} selects the backend."
                    raise RuntimeError(f"{problem}. {hint}") from error
                _log.warning("%s; trying %s", problem, backends[-1])
        name = bytes.fromhex(self.name)
        body = msgspec.msgpack.encode(self.registration)
        self.metadata = name + _compute_checksum(name, body) + body

    def connect(self, metadata: bytes) -> Registration:
        """Load a peer's metadata.

        Raises:
            ProtocolError: The metadata is damaged. It is checked here because UCX does not validate it, and may crash.
            ConfigError: The peer uses another backend.
        """
        name = metadata[:_NAME_BYTES]
        checksum = metadata[_NAME_BYTES:_HEADER_BYTES]
        body = metadata[_HEADER_BYTES:]
        try:
            if checksum != _compute_checksum(name, body):
                raise ValueError("its checksum is wrong")
            peer = msgspec.msgpack.decode(body, type=Registration)
        except (ValueError, msgspec.DecodeError) as error:
            hint = "Run the same kvferry version on both instances."
            raise ProtocolError("the source's NIXL metadata is invalid", why=str(error), hint=hint) from error
        if peer.backend != self.registration.backend:
            raise ConfigError(
                "the source uses another NIXL backend",
                why=f"it uses {peer.backend}, and this rank uses {self.registration.backend}",
                hint=f"Set {_BACKEND_VARIABLE} to the same value on both instances.",
            )
        if name.hex() != self.name:
            with self._table.changing():
                self._agent.loadRemoteMD(peer.blob)
        return peer

    def disconnect(self, name: str) -> None:
        """Forget a peer, if NIXL has not done so already. This does not stop a transfer."""
        if name != self.name:
            with self._table.changing():
                self._agent.invalidateRemoteMD(name)

    def prepare(self, name: str, peer: Registration, extents: Extents) -> int:
        """Create a NIXL READ without starting it, and return its handle. Both sides must have registered the memory ranges."""
        local = self._describe(self.registration, extents.local, extents.sizes)
        remote = self._describe(peer, extents.remote, extents.sizes)
        with self._table:
            return int(self._agent.createXferReq(self._nixl.NIXL_READ, local, remote, name))

    def post(self, handle: int) -> bool:
        """Start a READ, and return whether it has already finished."""
        with self._table:
            return bool(self._agent.postXferReq(handle) == self._nixl.NIXL_SUCCESS)

    def poll(self, handle: int) -> bool:
        """Return whether a READ has finished."""
        with self._table:
            return bool(self._agent.getXferStatus(handle) == self._nixl.NIXL_SUCCESS)

    def release(self, handle: int) -> None:
        """Free the handle of a NIXL READ. Call this only after the READ has ended, because freeing does not stop its writes."""
        with self._table:
            self._agent.releaseXferReq(handle)

    def is_disconnect(self, error: Exception) -> bool:
        """Return whether ``error`` says that the connection to the peer has failed."""
        return isinstance(error, self._nixl.nixlRemoteDisconnectError)

    def close(self) -> None:
        """Deregister the memory and destroy the agent. No READ may be unfinished."""
        self._agent.deregisterMem(self._regions)
        self._agent = None
        self._allocations = ()

    def _register(self, backend: str, ucx_settings: str) -> Any:
        config = self._nixl.nixlAgentConfig()
        config.useProgThread = True
        config.pthrDelay = _PROGRESS_DELAYS[backend]
        config.useListenThread = False
        config.captureTelemetry = False
        config.syncMode = self._nixl.NIXL_THREAD_SYNC_RW
        agent = self._nixl.nixlAgent(self.name, config)
        agent.createBackend(backend, {"engine_config": ucx_settings} if backend == "UCX" else {})
        agent.registerMem(self._regions)
        return agent

    def _describe(self, owner: Registration, addresses: Indices, sizes: Indices) -> Any:
        rows = np.empty((len(sizes), 3), np.int64)
        rows[:, 0] = addresses
        rows[:, 1] = sizes
        rows[:, 2] = owner.device_id
        return self._nixl.nixlXferDList(self._get_segment(owner.is_vram), rows)

    def _get_segment(self, is_vram: bool) -> Any:
        return self._nixl.VRAM_SEG if is_vram else self._nixl.DRAM_SEG


def _import_bindings() -> Any:
    version = getattr(sys.modules.get("torch"), "version", None)
    packages = list_packages(getattr(version, "cuda", None), getattr(version, "hip", None))
    # Set the same UCX variable as vLLM does, to avoid a memory leak in UCX.
    os.environ.setdefault("UCX_RCACHE_MAX_UNRELEASED", "1024")
    # Load the system's libnl before NIXL. NIXL's wheels put their own libnl in the global symbol scope. If UCX's EFA module
    # loaded the system's copy afterwards, the two would share internal lists and the process would crash at exit.
    with suppress(OSError):
        ctypes.CDLL("libnl-route-3.so.200")
    for package in packages:
        try:
            if (found := find_spec(package)) is not None:
                return _load_extension(f"{package}._bindings", found.submodule_search_locations)
        except ImportError as error:
            raise RuntimeError(f"{package} cannot be loaded: {error}. Reinstall it: pip install 'kvferry[nixl]'") from error
    raise RuntimeError(f"NIXL is not installed (looked for {', '.join(packages)}); run pip install 'kvferry[nixl]'")


def _load_extension(name: str, directories: Sequence[str] | None) -> Any:
    """Import an extension, if possible without its package, which reconfigures logging and so closes the process's log files."""
    spec = None if name in sys.modules else PathFinder.find_spec(name, directories)
    if spec is None or spec.loader is None:
        return importlib.import_module(name)
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    return sys.modules.setdefault(name, module)


def _has_efa() -> bool:
    return any(driver.resolve().name == "efa" for driver in Path("/sys/class/infiniband").glob("*/device/driver"))


def _find_address(memory: DevicePages) -> int:
    return int(memory.ctypes.data if isinstance(memory, np.ndarray) else memory.data_ptr())


def _compute_checksum(name: bytes, body: bytes) -> bytes:
    return zlib.crc32(body, zlib.crc32(name)).to_bytes(4, "little")
