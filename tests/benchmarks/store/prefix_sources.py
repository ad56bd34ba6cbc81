"""The two ways to get a prefix from another process: from a second sidecar's store, and over a plain socket.

Both move rows of a ``[blocks, block_bytes]`` array into the same rows of another.
"""

from __future__ import annotations

import os
import socket
import struct
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path as FilePath

from prometheus_client.parser import text_string_to_metric_families

from kvferry.bench.transfer.child import report_failures
from kvferry.bench.transfer.devices import find_ports
from kvferry.bench.transfer.memory import Region
from kvferry.bench.transfer.processes import Children
from kvferry.common.installation import build_module_command
from kvferry.common.options import environment_of_children, to_arguments
from kvferry.config import DaemonConfig, PathPolicy
from kvferry.errors import InternalError, PeerUnavailableError
from kvferry.launch import http
from kvferry.launch.cluster import free_port
from kvferry.types import Eviction, Path
from kvferry.workers.client import Client, KVSpec
from kvferry.workers.device.pages import Bytes
from tests.benchmarks.store.config import BenchStoreConfig

_HOST = "127.0.0.1"
_WAIT_SECONDS = 300.0
_POLL_SECONDS = 0.02
_NUM_LAYERS = 32
_BLOCK_TOKENS = 16
BLOCK_UNIT_BYTES = _NUM_LAYERS * 2 * _BLOCK_TOKENS
"""The size of a block is a multiple of this."""
# A store holds this many rounds of prefixes.
_STORE_ROUNDS = 2
_REQUEST = struct.Struct("<QQ")  # the offset and the number of bytes


class Sidecars:
    """A router's directory and two sidecars, each in its own process. The *reader* fetches what the *holder* has stored.

    Both stores start full, so each read also evicts.
    """

    def __init__(self, stack: ExitStack, config: BenchStoreConfig, path: Path, folder: FilePath, source: Bytes) -> None:
        self._stack = stack
        self._path = path
        self._folder = folder
        self._source = source
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._num_read = 0
        directory = f"{_HOST}:{free_port(_HOST, 0)}"
        self._start("router", "router", f"--host={_HOST}", f"--port={free_port(_HOST, 0)}", f"--directory-listen={directory}")
        ports = find_ports(path, (), config.rdma)
        host = ports[1].host if ports else _HOST
        addresses = {name: f"{_HOST}:{free_port(_HOST, 0)}" for name in ("holder", "reader")}
        for name, address in addresses.items():
            sidecar = DaemonConfig(
                node=name,
                socket_dir=folder / name,
                directory=directory,
                path=PathPolicy((path,)),
                data_listen=f"[{host}]:0" if ":" in host else f"{host}:0",
                metrics_listen=address,
                store_bytes=_STORE_ROUNDS * source.nbytes,
                pool_bytes=1 << 20,
                eviction=Eviction.LRU,  # Another policy may evict a new prefix before it has been read.
                **config.get_rdma_options(),
            )
            self._start(name, "daemon", *to_arguments(sidecar))
        self._metrics_url = f"http://{addresses['reader']}/metrics"
        self._holder = self._attach("holder", addresses["holder"])
        self._reader = self._attach("reader", addresses["reader"])

    def store(self, keys: list[str], rows: slice) -> None:
        """Put a prefix into the holder's store."""
        self._holder.put_blocks(keys, _view_as_cache(self._source[rows]))

    def wait_for_directory(self) -> None:
        """Wait until the reader can find all that was stored. A sidecar reports its keys to the directory in order."""
        last = [f"last-{time.monotonic_ns()}"]
        self.store(last, slice(1))
        self._wait_until(lambda: self._reader.lookup_blocks(last) == 1, "the reader has not found the holder's blocks")
        self._num_read += 1

    def fetch(self, keys: list[str]) -> None:
        """Bring a prefix into the reader's store. Raises InternalError unless all of it arrives."""
        num_found = self._reader.lookup_blocks(keys)
        if num_found != len(keys):
            raise InternalError(f"the reader found {num_found} of {len(keys)} blocks")
        self._num_read += num_found

    def copy_out(self, keys: list[str], target: Bytes) -> None:
        """Copy a prefix from the reader's store to ``target``."""
        self._reader.get_blocks(keys, _view_as_cache(target))

    def check_path(self) -> None:
        """Raise InternalError unless the reader has fetched each block from its peer exactly once, over the chosen path."""
        _, body = http.get(self._metrics_url, seconds=_WAIT_SECONDS)
        by_path = {}
        for family in text_string_to_metric_families(body.decode()):
            for sample in family.samples:
                if sample.name == "kvferry_sidecar_blocks_read_total" and sample.value:
                    by_path[sample.labels["path"]] = int(sample.value)
        if by_path != {self._path.value: self._num_read}:
            raise InternalError(
                f"the reader did not fetch {self._num_read} blocks over {self._path.value}", why=f"it counts {by_path}"
            )

    def _start(self, name: str, *arguments: str) -> None:
        command = build_module_command("kvferry.cli", *arguments, "--die-with-parent")
        with (self._folder / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, env=environment_of_children())
        self._processes[name] = self._stack.enter_context(process)
        self._stack.callback(process.kill)

    def _attach(self, name: str, metrics_address: str) -> Client:
        """Return a client of the sidecar ``name``, whose store it has filled."""
        url = f"http://{metrics_address}/health"
        self._wait_until(lambda: http.get(url)[0] is not None, f"the {name} has not started")
        head_dim = _view_as_cache(self._source).shape[-1]
        spec = KVSpec("bench", layers=_NUM_LAYERS, heads=1, head_dim=head_dim, dtype="uint8", block_tokens=_BLOCK_TOKENS)
        client = self._stack.enter_context(Client(spec, self._folder / name, timeout=_WAIT_SECONDS))
        for number in range(_STORE_ROUNDS):
            keys = [f"{name}-{number}-{block}" for block in range(len(self._source))]
            client.put_blocks(keys, _view_as_cache(self._source))
        return client

    def _wait_until(self, condition: Callable[[], bool], failure: str) -> None:
        deadline = time.monotonic() + _WAIT_SECONDS
        while not condition():
            for name, process in self._processes.items():
                if process.poll() is not None:
                    last_lines = (self._folder / f"{name}.log").read_text(errors="replace").splitlines()[-3:]
                    raise PeerUnavailableError(f"the {name} has exited", why=" ".join(last_lines))
            if time.monotonic() > deadline:
                raise InternalError(f"{failure} within {_WAIT_SECONDS:g} s")
            time.sleep(_POLL_SECONDS)


def _view_as_cache(rows: Bytes) -> Bytes:
    """Return blocks as the client's ``[layers, 2, blocks, block_tokens, heads, head_dim]``."""
    return rows.reshape(len(rows), _NUM_LAYERS, 2, _BLOCK_TOKENS, 1, -1).transpose(1, 2, 0, 3, 4, 5)


class PlainSocket:
    """One open TCP connection to a process that responds to each request with a range of ``source``, and nothing else."""

    def __init__(self, stack: ExitStack, folder: FilePath, source: Region) -> None:
        children = Children()
        stack.callback(children.close)
        port = children.start(_serve_ranges, folder / "socket.log", os.getpid(), source.fd, source.size).answer()
        self._socket = stack.enter_context(socket.create_connection((_HOST, port)))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def fetch(self, offset: int, target: Bytes) -> None:
        """Fill ``target`` with the source's bytes from ``offset`` on."""
        self._socket.sendall(_REQUEST.pack(offset, target.nbytes))
        rest = target.reshape(-1).data
        while rest:
            num_received = self._socket.recv_into(rest, len(rest), socket.MSG_WAITALL)
            if not num_received:
                raise PeerUnavailableError("the plain socket's server has exited")
            rest = rest[num_received:]


def _serve_ranges(log: FilePath, parent: int, fd: int, size: int, pipe: Connection) -> None:
    with report_failures(log, pipe), socket.create_server((_HOST, 0)) as listener:
        source = Region.of(parent, fd, size)
        pipe.send(listener.getsockname()[1])
        connection, _ = listener.accept()
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while request := connection.recv(_REQUEST.size, socket.MSG_WAITALL):
            offset, nbytes = _REQUEST.unpack(request)
            connection.sendall(source.array[offset : offset + nbytes].data)
