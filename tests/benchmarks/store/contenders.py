"""The stores under test. Each starts its own servers, and moves rows of one ``[blocks, block_bytes]`` buffer."""

from __future__ import annotations

import importlib
import os
import shutil
import socket
import subprocess
import tempfile
import time
from contextlib import ExitStack
from itertools import repeat
from pathlib import Path
from typing import Any, Protocol

from kvferry.common.installation import build_module_command
from kvferry.common.options import set_foreign_variables
from kvferry.errors import ConfigError, InternalError
from kvferry.launch.cluster import free_port
from kvferry.workers.client import Client, KVSpec
from kvferry.workers.device.pages import Bytes
from kvferry.workers.mooncake.store import MooncakeDistributedStore

_HOST = "127.0.0.1"
_START_SECONDS = 60.0
_MAX_PADDING_BYTES = 64 << 10  # A value occupies whole blocks.


class Contender(Protocol):
    def put(self, keys: list[str], rows: slice) -> None: ...

    def get(self, keys: list[str], rows: slice) -> None: ...

    def clear(self) -> None:
        """Make room for the next round. This is not timed."""


class Kvferry:
    def __init__(self, stack: ExitStack, buffer: Bytes) -> None:
        spec = KVSpec("bench", layers=1, heads=1, head_dim=buffer.shape[1], dtype="uint8", block_tokens=1, latent=True)
        self._client = stack.enter_context(Client(spec, sidecar={"store_bytes": 2 * buffer.nbytes, "eviction": "lru"}))
        self._cache = buffer.reshape(1, 1, len(buffer), 1, 1, -1)

    def put(self, keys: list[str], rows: slice) -> None:
        self._client.put_blocks(keys, self._cache[:, :, rows])

    def get(self, keys: list[str], rows: slice) -> None:
        self._client.get_blocks(keys, self._cache[:, :, rows])

    def clear(self) -> None:
        """Do nothing: the timed puts evict earlier rounds."""


class Mooncake:
    """Mooncake Store's zero-copy batch calls on a registered buffer."""

    def __init__(self, stack: ExitStack, buffer: Bytes, *, is_local: bool) -> None:
        set_foreign_variables(
            {"MC_LOG_LEVEL": "ERROR", "GLOG_minloglevel": "2", "MC_TCP_BIND_ADDRESS": _HOST, "MC_STORE_MEMCPY": "1"}
        )
        module = _import("mooncake.store", "bench-peers")
        nbytes = max(2 * buffer.nbytes, 64 << 20)
        port, metrics_port, holder_port = (free_port(_HOST, 0) for _ in range(3))
        flags = [f"--rpc_address={_HOST}", f"--rpc_port={port}", f"--metrics_host={_HOST}", f"--metrics_port={metrics_port}"]
        _start_server(stack, [_find_mooncake_program("mooncake_master"), *flags], (_HOST, port))
        if not is_local:
            flags = [f"--host={_HOST}", f"--port={holder_port}", f"--master_server_address={_HOST}:{port}"]
            flags += ["--metadata_server=P2PHANDSHAKE", f"--global_segment_size={nbytes}"]
            _start_server(stack, [_find_mooncake_program("mooncake_client"), *flags], (_HOST, holder_port))
        arguments = (_HOST, "P2PHANDSHAKE", nbytes if is_local else 0, 16 << 20, "tcp", "", f"{_HOST}:{port}")
        self._set_up(stack, module.MooncakeDistributedStore(), buffer, *arguments)

    def _set_up(self, stack: ExitStack, store: Any, buffer: Bytes, *arguments: object) -> None:
        self._store = store
        _check([self._store.setup(*arguments)])
        stack.callback(self._store.close)
        _check([self._store.register_buffer(buffer.ctypes.data, buffer.nbytes)])
        self._addresses = [row.ctypes.data for row in buffer]
        self._size = buffer.shape[1]

    def put(self, keys: list[str], rows: slice) -> None:
        _check(self._store.batch_put_from(keys, self._addresses[rows], [self._size] * len(keys)))

    def get(self, keys: list[str], rows: slice) -> None:
        _check(self._store.batch_get_into(keys, self._addresses[rows], [self._size] * len(keys)))

    def find(self, keys: list[str], _: slice) -> None:
        if set(self._store.batch_is_exist(keys)) != {1}:
            raise InternalError("a stored key does not exist")

    def miss(self, keys: list[str], _: slice) -> None:
        if any(self._store.batch_is_exist([f"{key}-absent" for key in keys])):
            raise InternalError("a key that was never stored exists")

    def find_singly(self, keys: list[str], _: slice) -> None:
        if set(map(self._store.is_exist, keys)) != {1}:
            raise InternalError("a stored key does not exist")

    def miss_singly(self, keys: list[str], _: slice) -> None:
        if any(self._store.is_exist(f"{key}-absent") for key in keys):
            raise InternalError("a key that was never stored exists")

    def measure_singly(self, keys: list[str], _: slice) -> None:
        if set(map(self._store.get_size, keys)) != {self._size}:
            raise InternalError("a stored value has another size")

    def get_singly(self, keys: list[str], rows: slice) -> None:
        _check(list(map(self._store.get_into, keys, self._addresses[rows], repeat(self._size))))

    def put_singly(self, keys: list[str], rows: slice) -> None:
        _check(list(map(self._store.put_from, keys, self._addresses[rows], repeat(self._size))))

    def remove(self, keys: list[str], _: slice) -> None:
        _check([self._store.remove(key, force=True) for key in keys])

    def clear(self) -> None:
        self._store.remove_all(force=True)


class KvferryMooncake(Mooncake):
    """The same calls on kvferry's implementation of that API, with a sidecar in another process."""

    def __init__(self, stack: ExitStack, buffer: Bytes) -> None:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        nbytes = 2 * (buffer.nbytes + len(buffer) * _MAX_PADDING_BYTES)
        flags = [f"--socket-dir={folder}", f"--store-bytes={nbytes}", "--pool-bytes=4KiB", "--grow-pool"]
        _start_server(stack, build_module_command("kvferry.cli", "daemon", *flags), f"{folder}/control.sock")
        set_foreign_variables({"KVFERRY_SOCKET_DIR": folder, "KVFERRY_MOONCAKE_NAMESPACE": "bench"})
        self._set_up(stack, MooncakeDistributedStore(), buffer)


class KvferryMooncakePeer(KvferryMooncake):
    """Puts into one pool and reads from another, which fetches the values as it would from another sidecar of its host."""

    def __init__(self, stack: ExitStack, buffer: Bytes) -> None:
        super().__init__(stack, buffer)
        self._writer = self._store
        set_foreign_variables({"KVFERRY_MOONCAKE_OPTIONS": '{"local_rank": 1}'})
        try:
            self._set_up(stack, MooncakeDistributedStore(), buffer)
        finally:
            set_foreign_variables({"KVFERRY_MOONCAKE_OPTIONS": ""})

    def put(self, keys: list[str], rows: slice) -> None:
        _check(self._writer.batch_put_from(keys, self._addresses[rows], [self._size] * len(keys)))

    def wait_for_directory(self) -> None:
        """Wait until the reader can find all that was put. A pool reports its keys to the directory in order."""
        last = f"last-{time.monotonic_ns()}"
        _check([self._writer.put(last, b"value")])
        deadline = time.monotonic() + _START_SECONDS
        while self._store.is_exist(last) != 1:
            if time.monotonic() > deadline:
                raise InternalError("a pool has not reported its values to the directory")
            time.sleep(0.05)


class Redis:
    """MSET and MGET through redis-py, without persistence."""

    def __init__(self, stack: ExitStack, buffer: Bytes) -> None:
        module = _import("redis", "redis")
        path = f"{stack.enter_context(tempfile.TemporaryDirectory())}/redis.sock"
        _start_server(
            stack, ["redis-server", "--port", "0", "--unixsocket", path, "--save", "", "--dir", str(Path(path).parent)], path
        )
        self._redis = stack.enter_context(module.Redis(unix_socket_path=path, socket_timeout=_START_SECONDS))
        self._rows = [row.data for row in buffer]

    def put(self, keys: list[str], rows: slice) -> None:
        self._redis.mset(dict(zip(keys, self._rows[rows], strict=True)))

    def get(self, keys: list[str], rows: slice) -> None:
        for row, value in zip(self._rows[rows], self._redis.mget(keys), strict=True):
            row[:] = value

    def clear(self) -> None:
        self._redis.flushdb()


def _import(module: str, extra: str) -> Any:
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise ConfigError(
            f"cannot import {module}", why=str(error), hint=f"Install it: pip install 'kvferry[{extra}]'."
        ) from error


def _find_mooncake_program(name: str) -> str:
    """Return the path of a program in Mooncake's wheel, or else its name, because a build from source installs it on PATH."""
    folders = importlib.import_module("mooncake").__path__
    return shutil.which(name, path=os.pathsep.join(folders)) or name


def _check(statuses: list[int]) -> None:
    if min(statuses) < 0:
        raise InternalError(f"a Mooncake Store call failed with status {min(statuses)}")


def _start_server(stack: ExitStack, command: list[str], address: str | tuple[str, int]) -> None:
    if shutil.which(command[0]) is None:
        raise ConfigError(f"{command[0]} is not installed", hint="Install it, or change --against.")
    process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
    stack.callback(process.kill)
    deadline = time.monotonic() + _START_SECONDS
    while process.poll() is None and time.monotonic() < deadline:
        with socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET) as probe:
            if probe.connect_ex(address) == 0:
                return
        time.sleep(0.05)
    raise ConfigError(f"{command[0]} did not start", hint=f"For its output, run: {' '.join(command)}")
