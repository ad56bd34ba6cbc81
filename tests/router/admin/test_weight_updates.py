"""Finding and changing a stored prefix between an engine's weight update and its next request."""

import pytest

from kvferry.common.protocol.weight_status import CHECKPOINT_VERSION, WeightStatus
from tests.fakes.stores import store_fleet
from tests.support.daemons import LAYOUT

TEXT = ("quickbrownfox" * 9)[: 3 * LAYOUT.block_tokens]
PREFIX = {"token_ids": list(TEXT.encode())}
UPDATED = WeightStatus("version:step-2")


@pytest.fixture(autouse=True)
def _frequent_polls(monkeypatch):
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.02)


async def count_cached(fleet, **selection):
    matches = (await fleet.admin("LocatePrefix", prefix=PREFIX, **selection))["matches"]
    return {each["instance"]: each["numCachedBlocks"] for each in matches}


async def change(fleet, method):
    operation = (await fleet.admin(method, prefix=PREFIX))["operation"]
    return {each["instance"]: each["numBlocks"] for each in operation["results"]}


async def test_blocks_of_the_previous_weights_are_not_located_or_pinned_but_can_be_unpinned_and_evicted(tmp_path):
    async with store_fleet(tmp_path) as fleet:
        for name, pp_size in (("p1", 2), ("p2", 1)):
            await fleet.add(name, pp_size=pp_size)
            await fleet.store(name, TEXT)
            fleet.servers[name].weights = WeightStatus(CHECKPOINT_VERSION).encode()
        assert await change(fleet, "PinPrefix") == {"p1": 3, "p2": 3}

        fleet.servers["p1"].weights = UPDATED.encode()
        assert await count_cached(fleet) == {"p1": 0, "p2": 3}
        assert await count_cached(fleet, instance="p1.store0") == {"p1.store0": 0}
        assert await change(fleet, "UnpinPrefix") == {"p1": 3, "p2": 3}
        assert await change(fleet, "PinPrefix") == {"p1": 0, "p2": 3}
        assert await change(fleet, "EvictPrefix") == {"p1": 3, "p2": 3}
        assert await fleet.count_in_memory("p1", TEXT) == 0


async def test_search_uses_the_weights_of_the_latest_request_if_the_weight_status_is_old_unknown_or_hashed(tmp_path):
    async with store_fleet(tmp_path) as fleet:
        await fleet.add("p")
        await fleet.store("p", TEXT)
        for status in (WeightStatus(UPDATED.version, age_seconds=600), WeightStatus(), WeightStatus("0f" * 16)):
            fleet.servers["p"].weights = status.encode()
            assert await count_cached(fleet) == {"p": 3}
