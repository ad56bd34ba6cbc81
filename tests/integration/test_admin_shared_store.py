"""The admin API and ``kvferry blocks`` over store pools that several ranks share."""

import asyncio
import json

import pytest

from kvferry.cli import blocks
from kvferry.config import Common
from tests.fakes.cluster import eventually
from tests.fakes.stores import STORE_BLOCKS, compute_keys, store_fleet
from tests.integration.daemons import LAYOUT

TEXT = ("the quick brown fox " * 9)[: 3 * LAYOUT.block_tokens]
QUERY, KEY = {"token_ids": list(TEXT.encode())}, compute_keys(TEXT)[-1].hex()


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.02)
    monkeypatch.setattr(Common, "set_up_tool", lambda *_: None)


async def count_cached(fleet):
    pools = [pool for each in (await fleet.admin("ListInstances"))["instances"] for pool in each["pools"]]
    return {pool["node"]: pool["counts"]["cached"] for pool in pools if "store" in pool["node"]}


async def run_blocks(capsys, *arguments):
    assert await asyncio.to_thread(blocks.run, [*arguments, "--json"]) == 0, capsys.readouterr()
    return json.loads(capsys.readouterr().out)


async def test_a_shared_pool_counts_once_and_migrates_across_tp_sizes(tmp_path, capsys):
    async with store_fleet(tmp_path) as fleet:
        await asyncio.gather(fleet.add("p", tp_size=2), fleet.add("d"), fleet.add("d4", tp_size=4, is_announced=False))
        instances = (await fleet.admin("ListInstances"))["instances"]
        sizes = {
            each["name"]: (each["numRanks"], int(each["blockBytes"]), each["tiers"][-1]["counts"]["total"]) for each in instances
        }
        assert sizes == {name: (n, LAYOUT.block_bytes, n * STORE_BLOCKS) for name, n in (("p", 2), ("d", 1), ("d4", 4))}
        await fleet.store("p", TEXT)
        [prefix] = (await fleet.admin("ListPrefixes"))["prefixes"]
        assert (prefix["key"], int(prefix["sizeBytes"])) == (KEY, 3 * LAYOUT.block_bytes)
        assert (await fleet.admin("LocatePrefix", prefix={"text": TEXT}))["key"] == KEY
        await fleet.admin("MigratePrefix", prefix={"key": KEY[:12]}, destination="d", move=True)
        assert await count_cached(fleet) == {"p.store0": 0, "d.store0": 3, "d4.store0": 0}

        await fleet.admin("MigratePrefix", prefix=QUERY, instance="d.store0", destination="p.store1")
        assert (await fleet.admin("PinPrefix", prefix=QUERY, instance="p.store1"))["operation"]["numBlocks"] == 3
        assert [each["key"] for each in (await fleet.admin("ListPrefixes", instance="p", pinned_only=True))["prefixes"]] == [KEY]
        for unknown in ("p.store2", "d.store1", "x.store1"):
            assert (await fleet.admin("ListPrefixes", instance=unknown))["code"] == "NOT_FOUND"
        direct = f"--daemon={fleet.controls['p']}", "--node=p.store1"
        assert [each["key"] for each in (await run_blocks(capsys, "list", *direct))[0]["prompts"]] == [KEY]
        assert (await run_blocks(capsys, "migrate", KEY, *direct, "--to=d4.store1"))["copied"] == 3
        await fleet.admin("EvictPrefix", prefix=QUERY, instance="p.store1")
        assert await count_cached(fleet) == {"p.store0": 0, "d.store0": 3, "d4.store0": 3}


async def test_each_pipeline_stage_keeps_its_own_pool(tmp_path, capsys):
    async with store_fleet(tmp_path) as fleet:
        await asyncio.gather(fleet.add("p", tp_size=2, pp_size=2), fleet.add("d", pp_size=2))
        await fleet.store("p", TEXT)
        [prefix] = (await fleet.admin("ListPrefixes"))["prefixes"]
        assert int(prefix["sizeBytes"]) == 2 * 3 * LAYOUT.block_bytes
        [instance] = (await fleet.admin("ListInstances", instance="p.store3"))["instances"]
        assert [each["node"] for each in instance["pools"]] == ["p.store2"]
        await fleet.admin("MigratePrefix", prefix={"key": KEY}, destination="d")
        await run_blocks(capsys, "evict", KEY, f"--daemon={fleet.controls['p']}")
        assert await count_cached(fleet) == {"p.store0": 0, "p.store2": 0, "d.store0": 3, "d.store1": 3}


async def test_an_unusable_store_is_a_warning(tmp_path):
    async with store_fleet(tmp_path) as fleet:
        why = "its cache has <b>cross-attention</b> layers"
        await asyncio.gather(fleet.add("p"), fleet.add("d", obstacle=why), fleet.add("d2", obstacle=why, has_store=False))
        await eventually(lambda: len(fleet.cluster.router.cluster.registry.nodes()) == 4, "all pools are listed")
        ready, expected = await fleet.http.get("/ready"), f"d cannot use the KV store that --store-bytes asks for: {why}"
        assert (ready.status_code, ready.json()["whole"], ready.json()["warnings"]) == (200, True, [expected])
        assert {"severity": "warning", "instance": "d", "message": expected} in (await fleet.admin("GetCluster"))["warnings"]
        await fleet.store("p", TEXT)
        assert why in (await fleet.admin("MigratePrefix", prefix=QUERY, destination="d"))["message"]
