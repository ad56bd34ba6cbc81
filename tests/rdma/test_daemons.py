"""Daemons on two hosts, each with its own device and network namespace: hand-offs by RDMA, whatever happens to them."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from kvferry.errors import KvferryError, PeerUnavailableError
from kvferry.types import Path as DataPath
from tests.rdma.hosts import Host, resources
from tests.rdma.pair import LIMITED, POOL_BYTES, SECONDS, daemons
from tests.support.daemons import all_free, eventually


@pytest.mark.parametrize(
    "outage", [0.3, pytest.param(4.0, marks=pytest.mark.extended)], ids=["shorter than the device's patience", "longer"]
)
async def test_hand_offs_recover_when_a_cable_is_pulled_and_put_back(
    outage: float, tmp_path: Path, hosts: tuple[Host, Host]
) -> None:
    """What was under way fails in time, or goes on; then all is as before, without a restart."""
    a, _ = hosts
    async with daemons(tmp_path, hosts) as pair:
        await pair.hand_off()
        there = pair.decode.kv.copy()
        rest = asyncio.Event()
        moving = asyncio.create_task(pair.hand_off(rest))

        async def some_have_arrived() -> bool:
            return not np.array_equal(pair.decode.kv, there)

        await eventually(some_have_arrived, "pages on their way", SECONDS)
        a.set_link(up=False)
        rest.set()
        await asyncio.sleep(outage)
        assert not moving.done() or moving.exception(), "the rest cannot have arrived"
        a.set_link(up=True)
        with contextlib.suppress(KvferryError):
            await moving
        await eventually(lambda: all_free(pair.target), "free", SECONDS)

        async def works() -> bool:
            try:
                return (await pair.hand_off()).path is DataPath.RDMA
            except KvferryError:
                return False

        await eventually(works, "hand-offs work again", SECONDS)


async def test_killed_receiver_fails_the_handoff_and_leaks_no_blocks_or_rdma_resources(
    tmp_path: Path, hosts: tuple[Host, Host]
) -> None:
    before = [resources(host) for host in hosts]
    async with daemons(tmp_path, hosts) as pair:
        await pair.hand_off()
        hold = asyncio.Event()
        there = pair.decode.kv.copy()
        moving = asyncio.create_task(pair.hand_off(hold))

        async def some_have_arrived() -> bool:
            return not np.array_equal(pair.decode.kv, there)

        await eventually(some_have_arrived, "pages on their way", SECONDS)
        pair.target.kill()
        hold.set()
        with pytest.raises(PeerUnavailableError):
            await moving
        assert await all_free(pair.source)
        assert resources(hosts[1]) == before[1], "the kernel has taken back what the dead process had"
        assert await pair.source.stop() == 0
    assert [resources(host) for host in hosts] == before


@pytest.mark.parametrize("limited", ["p", "d"])
async def test_sidecar_that_cannot_lock_its_pool_falls_back_to_tcp(
    limited: str, tmp_path: Path, hosts: tuple[Host, Host]
) -> None:
    async with daemons(tmp_path, hosts, "allow=rdma,tcp", limited) as pair:
        report = await pair.hand_off()
        assert report.path is DataPath.TCP
        assert ("the peer reports" in report.detail) is (limited == "d")
        said = [line for line in (tmp_path / f"{limited}.log").read_text().splitlines() if "RDMA is unavailable" in line]
        assert len(said) == 1
        assert "instead=tcp" in said[0]
        assert "ulimit -l" in said[0]


def test_sidecar_that_cannot_lock_its_pool_does_not_start_if_rdma_is_required(tmp_path: Path, hosts: tuple[Host, Host]) -> None:
    flags = ("--node=n", f"--socket-dir={tmp_path / 'n'}", "--directory=unix:/nowhere/d.sock", "--path=require=rdma")
    command = (*LIMITED, sys.executable, "-m", "kvferry.cli", "daemon", *flags, f"--pool-bytes={POOL_BYTES}")
    process = hosts[0].start(*command, stderr=subprocess.STDOUT)
    output, _ = process.communicate(timeout=SECONDS)
    assert process.returncode != 0
    assert "ulimit -l" in output
