"""Queue pairs between two hosts, each with its own device and network namespace."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.rdma.hosts import Host, resources

Start = Callable[[Host, str], "End"]


class End:
    """The process of ``queue_child``."""

    def __init__(self, host: Host, peer: str) -> None:
        self.process = host.start_module("tests.rdma.queue_child", peer)

    def told(self) -> Any:
        assert self.process.stdout is not None
        return json.loads(self.process.stdout.readline())

    def tell(self, value: Any) -> None:
        print(json.dumps(value), file=self.process.stdin, flush=True)

    def ask(self, value: Any) -> Any:
        self.tell(value)
        return self.told()


@pytest.fixture
def start() -> Iterator[Start]:
    ends: list[End] = []

    def started(host: Host, peer: str) -> End:
        ends.append(End(host, peer))
        return ends[-1]

    yield started
    for end in ends:
        end.process.kill()
        end.process.communicate()


def connect(one: End, other: End) -> None:
    for _ in ("queues", "memory"):
        of_one = one.told()
        of_other = other.told()
        one.tell(of_other)
        other.tell(of_one)


@pytest.mark.parametrize("family", ["ipv4", "ipv6"])
def test_two_hosts_write_to_each_other(family: str, hosts: tuple[Host, Host], start: Start) -> None:
    a, b = hosts
    one = start(a, getattr(b, family))
    other = start(b, getattr(a, family))
    connect(one, other)
    for writer, reader in ((one, other), (other, one)):
        assert reader.ask("show") == [0]
        assert writer.ask("write")[0] == "SUCCESS"
        assert reader.ask("show") == [writer.process.pid % 251 + 1]


def test_a_killed_peer_is_noticed_and_leaks_no_resources(hosts: tuple[Host, Host], start: Start) -> None:
    a, b = hosts
    before = resources(b)
    one = start(a, b.ipv4)
    other = start(b, a.ipv4)
    connect(one, other)
    assert one.ask("write")[0] == "SUCCESS"
    assert resources(b) != before
    other.process.kill()
    other.process.wait()
    end, seconds = one.ask("write")
    assert end == "RETRY_EXC_ERR"
    assert 0.4 < seconds < 10
    print(f"noticed after {seconds:.2f} s")
    assert resources(b) == before


def test_peer_without_a_route_is_a_configuration_error(hosts: tuple[Host, Host], start: Start) -> None:
    a, b = hosts
    one = start(a, b.ipv4)
    address = one.told()
    refusal = one.ask({**address, "gid": "0000:0000:0000:0000:0000:ffff:cb00:7101"})  # 203.0.113.1
    assert refusal["reason"] == "config"
    assert "no route to the peer's GID" in refusal["text"]


def test_other_threads_run_while_a_queue_pair_waits_for_an_unreachable_port(hosts):
    child = hosts[0].start_module("tests.rdma.unreachable_child", f"{hosts[0].ipv4.rpartition('.')[0]}.99")
    error, num_ticks = json.loads(child.communicate()[0])
    assert "there is no route to the peer's GID" in error
    assert num_ticks >= 10
