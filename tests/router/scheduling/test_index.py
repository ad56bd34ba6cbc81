"""What a router does with what the directory knows of stored prompts, and without it."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest

from kvferry.clock import ManualClock
from kvferry.errors import PeerUnavailableError
from kvferry.keys import BlockKey
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.kvstore.directory.placements import Replica
from kvferry.router.scheduling.index import Index
from kvferry.types import Incarnation, NodeAddress, NodeId

ONE, TWO = (NodeAddress(NodeId(name), Incarnation("1" * 16)) for name in ("one", "two"))
KEYS = [BlockKey(bytes([number]) * 16) for number in range(4)]


class Knows(EmbeddedDirectory):
    """Answers as told, and counts who asks."""

    asked = 0
    trouble: str = ""

    async def locate(self, keys: Sequence[BlockKey]) -> tuple[Replica, ...]:
        self.asked += 1
        if self.trouble == "fails":
            raise PeerUnavailableError("away")
        if self.trouble == "hangs":
            await asyncio.Event().wait()
        return Replica(ONE, 4), Replica(TWO, 1)


async def test_index_reports_the_fraction_of_a_prompt_that_each_node_stores() -> None:
    clock = ManualClock()
    index = Index(Knows(clock), clock)
    assert await index.shares(KEYS) == {ONE: 1.0, TWO: 0.25}
    assert await index.shares([]) == {}


@pytest.mark.parametrize("trouble", ["fails", "hangs"])
async def test_failing_directory_is_skipped_for_a_while(trouble: str) -> None:
    clock = ManualClock()
    directory = Knows(clock)
    directory.trouble = trouble
    index = Index(directory, clock)
    for _ in range(3):
        assert await index.shares(KEYS) == {}
    assert directory.asked == 1
    directory.trouble = ""
    clock.advance(5)
    assert await index.shares(KEYS)


@pytest.mark.parametrize("num_stored", [10, 5000, 9875, 10_000, 10_001])
async def test_long_prompt_is_looked_up_by_a_sample_of_its_keys(num_stored: int) -> None:
    class Stores(EmbeddedDirectory):
        async def locate(self, keys: Sequence[BlockKey]) -> tuple[Replica, ...]:
            assert len(keys) <= 160
            return (Replica(ONE, sum(int.from_bytes(key) < num_stored for key in keys)),)

    clock = ManualClock()
    keys = [BlockKey(number.to_bytes(16)) for number in range(10_001)]
    num_found = round((await Index(Stores(clock), clock).shares(keys))[ONE] * len(keys))
    assert 0 <= num_stored - num_found <= min((len(keys) - num_stored) / 16, len(keys) / 64)
