"""Daemons on two hosts with several devices each: what each port carries, and what happens when one fails."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path
from statistics import median

import numpy as np
import pytest

from kvferry.errors import PeerUnavailableError
from kvferry.node import RailUse
from kvferry.types import Path as DataPath
from tests.rdma.hosts import railed_hosts, two_hosts
from tests.rdma.pair import LAYOUT, SECONDS, daemons
from tests.support.daemons import Control, all_free, eventually

TOKENS = 4096
BYTES = LAYOUT.layers * 2 * TOKENS * LAYOUT.token_bytes
large_daemons = partial(daemons, pool_bytes=BYTES + (1 << 20), context=TOKENS + 16)
FAST = 4500
SLOW = 400
"""MTUs of network devices. Soft devices have the same work with each packet, be it of 4096 bytes or of 256."""


@pytest.fixture(autouse=True)
def namespaces() -> None:
    """Skips where soft devices cannot be made."""
    two_hosts()


async def uses(daemon: Control) -> list[RailUse]:
    return sorted((await daemon.status()).rails, key=lambda use: use.port)


async def are_up(daemon: Control, *ports: bool) -> None:
    """Wait until just these have rails."""

    async def so() -> bool:
        return [use.rails > 0 for use in await uses(daemon)] == list(ports)

    await eventually(so, f"rails on the ports {ports}", SECONDS)


async def test_handoff_survives_the_loss_of_one_rdma_port_and_the_port_is_used_again_once_it_recovers(tmp_path: Path) -> None:
    with railed_hosts(FAST, FAST) as (hosts, cables):
        async with large_daemons(tmp_path, hosts) as pair:
            await pair.hand_off(tokens=TOKENS)
            before = await uses(pair.source)
            assert [use.port for use in before] == ["rxe_C1/1", "rxe_C2/1"]
            assert all(use.sent_bytes for use in before)
            assert sum(use.sent_bytes for use in before) == BYTES
            await are_up(pair.source, True, True)

            there = pair.decode.kv[..., 0, 0].copy()
            rest = asyncio.Event()
            moving = asyncio.create_task(pair.hand_off(rest, TOKENS))

            async def some_have_arrived() -> bool:
                return not np.array_equal(pair.decode.kv[..., 0, 0], there)

            await eventually(some_have_arrived, "pages on their way", SECONDS)
            cables[1].set_link(up=False)
            rest.set()
            assert (await moving).path is DataPath.RDMA
            await are_up(pair.source, True, False)
            cut = (await uses(pair.source))[1]
            assert cut.broken > before[1].broken

            cables[1].set_link(up=True)
            await are_up(pair.source, True, True)
            await pair.hand_off(tokens=TOKENS)
            assert (await uses(pair.source))[1].sent_bytes > cut.sent_bytes
            assert await all_free(pair.source)
            assert await all_free(pair.target)


@pytest.mark.extended  # tests/sim/rails covers it
@pytest.mark.parametrize("is_cut", [True, False], ids=["cut", "packets are lost"])
async def test_port_without_a_route_is_not_used(is_cut: bool, tmp_path: Path) -> None:
    with railed_hosts(FAST, FAST) as (hosts, cables):
        async with daemons(tmp_path, hosts) as pair:
            if is_cut:
                cables[0].set_link(up=False)
            else:
                cables[0].lose_packets_to("10.78.1.2")

            async def works() -> bool:
                """On a busy machine the time to connect may be over before the second port is tried."""
                try:
                    return (await pair.hand_off(tokens=TOKENS // 8)).path is DataPath.RDMA
                except PeerUnavailableError:
                    return False

            await eventually(works, "a hand-off by the other port", SECONDS)
            assert [use.sent_bytes for use in await uses(pair.source)] == [0, BYTES // 8]


@pytest.mark.extended
async def test_a_slow_port_gets_less_of_a_hand_off(tmp_path: Path) -> None:
    """Of one, too, that fits into the queues of both."""
    with railed_hosts(SLOW, FAST) as (hosts, _):
        async with large_daemons(tmp_path, hosts) as pair:
            await pair.hand_off(tokens=TOKENS)
            sent: list[tuple[int, int]] = []
            while len(sent) < 5:
                before = await uses(pair.source)
                await pair.hand_off(tokens=TOKENS // 2)
                after = await uses(pair.source)
                if [use.broken for use in after] == [use.broken for use in before]:  # else the other had to take all
                    slow, fast = (new.sent_bytes - old.sent_bytes for new, old in zip(after, before, strict=True))
                    sent.append((slow, fast))
            # Medians: a port that a busy machine held up looks slow too, for a while.
            assert 2 * median(slow for slow, _ in sent) < median(fast for _, fast in sent), sent


@pytest.mark.extended  # test_link_probes.py also steers and probes
def test_rdma_traffic_spreads_over_all_ports_and_each_port_can_be_avoided_or_probed(tmp_path: Path) -> None:
    with railed_hosts(FAST, FAST, FAST) as ((near, far), _):
        # The peer listens in the subnet of one port, which must not keep the others idle.
        child = near.start_module("tests.rdma.steering_child", f"{far.name}=10.78.1.2", str(tmp_path))
        child.communicate()
        assert child.returncode == 0
