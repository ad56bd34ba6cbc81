"""Real Redis servers for tests: one, one with a replica and a Sentinel, or a Cluster of three. They keep nothing on disk."""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import redis
from redis.exceptions import RedisError

from kvferry.launch.cluster import free_port

_START_SECONDS = 20.0
_NAME = "kvferry"


def _free_ports(count: int) -> list[int]:
    return [free_port("127.0.0.1", 0) for _ in range(count)]


def _until(condition: Callable[[], Any]) -> None:
    end = time.monotonic() + _START_SECONDS
    while True:
        try:
            if condition():
                return
        except RedisError:
            pass
        assert time.monotonic() < end, "Redis did not get ready"
        time.sleep(0.02)


class Process:
    """A redis-server on a port of 127.0.0.1, which it has again when it is started again. ``stack`` ends it.

    ``bus``: by which servers of a Cluster speak to each other.
    """

    bus = 0

    def __init__(self, stack: ExitStack, folder: Path, port: int, *flags: str) -> None:
        self.port = port
        self._command = ["redis-server", *flags, "--port", str(port), "--bind", "127.0.0.1", "--dir", str(folder)]
        self._client = redis.Redis(port=port, socket_timeout=2.0)
        stack.callback(self._client.close)
        stack.callback(self.kill)
        self.start()

    def start(self) -> None:
        self._process = subprocess.Popen(self._command, stdout=subprocess.DEVNULL)
        _until(self._client.ping)

    def ask(self, *command: str | int) -> Any:
        return self._client.execute_command(*command)  # type: ignore[no-untyped-call]

    def kill(self) -> None:
        self.signal(signal.SIGKILL)
        self._process.wait()

    def signal(self, number: signal.Signals) -> None:
        self._process.send_signal(number)


class Rig:
    """``url``: for clients. ``data``: the servers that hold the data."""

    def __init__(self, url: str, data: Sequence[Process]) -> None:
        self.url = url
        self.data = data

    def flush(self) -> None:
        for each in self.data:
            each.ask("FLUSHALL")

    def placements(self) -> int:
        """How many keys there are that hold placements."""
        names = [name for each in self.data for name in each.ask("KEYS", "{kvferry:*}:*")]
        return len([name for name in names if not name.endswith(b":cleaning")])


class SingleRig(Rig):
    def __init__(self, folder: Path, stack: ExitStack) -> None:
        server = Process(stack, folder, _free_ports(1)[0], "--save", "")
        super().__init__(f"redis://127.0.0.1:{server.port}", [server])


class SentinelRig(Rig):
    """``data`` has the primary; when that has not answered for ``down_after_ms``, the Sentinel makes the replica one."""

    def __init__(self, folder: Path, stack: ExitStack, down_after_ms: int = 300) -> None:
        ports = _free_ports(3)
        primary = Process(stack, folder, ports[0], "--save", "", "--repl-diskless-sync-delay", "0")
        replica = Process(stack, folder, ports[1], "--save", "", "--replicaof", "127.0.0.1", str(ports[0]))
        _until(lambda: replica.ask("INFO", "replication")["master_link_status"] == "up")
        settings = folder / "sentinel.conf"
        lines = (
            f"monitor {_NAME} 127.0.0.1 {ports[0]} 1",
            f"down-after-milliseconds {_NAME} {down_after_ms}",
            f"failover-timeout {_NAME} 3000",
        )
        settings.write_text("".join(f"sentinel {line}\n" for line in lines))
        sentinel = Process(stack, folder, ports[2], str(settings), "--sentinel")
        _until(lambda: sentinel.ask("SENTINEL", "REPLICAS", _NAME))
        super().__init__(f"redis+sentinel://127.0.0.1:{ports[2]}/{_NAME}", [primary])


class ClusterRig(Rig):
    def __init__(self, folder: Path, stack: ExitStack) -> None:
        free = _free_ports(6)
        ports = free[:3]
        buses = free[3:]
        servers = []
        for port, bus in zip(ports, buses, strict=True):
            flags = ("--save", "", "--cluster-enabled", "yes", "--cluster-node-timeout", "15000", "--cluster-port", str(bus))
            servers.append(Process(stack, folder, port, *flags, "--cluster-config-file", f"nodes-{port}.conf"))
            servers[-1].bus = bus
        for number, server in enumerate(servers):
            server.ask("CLUSTER", "ADDSLOTSRANGE", number * 16384 // 3, (number + 1) * 16384 // 3 - 1)
            server.ask("CLUSTER", "SET-CONFIG-EPOCH", number + 1)
        for port, bus in zip(ports[1:], buses[1:], strict=True):
            servers[0].ask("CLUSTER", "MEET", "127.0.0.1", port, bus)
        super().__init__("redis+cluster://" + ",".join(f"127.0.0.1:{port}" for port in ports), servers)
        _until(self.is_whole)

    def with_replica(self, key: str, folder: Path, stack: ExitStack) -> tuple[Process, Process]:
        """The server that has ``key``, and a new one that could take its place."""
        slot = self.data[0].ask("CLUSTER KEYSLOT", key)
        owner = self.data[slot * 3 // 16384]
        port, bus = _free_ports(2)
        flags = ("--save", "", "--cluster-enabled", "yes", "--cluster-port", str(bus), "--repl-diskless-sync-delay", "0")
        replica = Process(stack, folder, port, *flags, "--cluster-config-file", f"nodes-{port}.conf")
        replica.ask("CLUSTER MEET", "127.0.0.1", owner.port, owner.bus)
        name = owner.ask("CLUSTER MYID").decode()
        _until(lambda: replica.ask("CLUSTER REPLICATE", name))
        _until(lambda: replica.ask("INFO", "replication")["master_link_status"] == "up")
        return owner, replica

    def is_whole(self) -> bool:
        """Whether all servers see that every slot is served."""
        states = [each.ask("CLUSTER INFO") for each in self.data]
        return all(state["cluster_state"] == "ok" and state["cluster_known_nodes"] == "3" for state in states)
