"""The admin API and ``kvferry blocks`` over store pools that several ranks share."""

import asyncio
from dataclasses import replace

import pytest

import kvferry
from kvferry.config import Common, DaemonConfig
from kvferry.control import OpenRank
from kvferry.kvstore.daemon.main import serve
from kvferry.proto.codec import api
from kvferry.types import Role
from tests.fakes.cluster import eventually
from tests.fakes.stores import STORE_BLOCKS, call, compute_keys, get_stage_fingerprint, run_blocks, store_fleet
from tests.support.daemons import LAYOUT, Worker, worker_info
from tests.workers.conftest import SPEC, random_kv

TEXT = ("the quick brown fox " * 9)[: 3 * LAYOUT.block_tokens]
QUERY = {"token_ids": list(TEXT.encode())}
KEY = compute_keys(TEXT)[-1].hex()


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.02)
    monkeypatch.setattr(Common, "set_up_tool", lambda *_: None)


async def count_cached(fleet):
    pools = [pool for each in (await fleet.admin("ListInstances"))["instances"] for pool in each["pools"]]
    return {pool["node"]: pool["counts"]["cached"] for pool in pools if "store" in pool["node"]}


async def test_pool_shared_by_tp_ranks_is_counted_once_and_its_prefixes_migrate_across_tp_sizes(tmp_path, capsys):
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


async def test_prompts_stored_by_the_python_client_can_be_evicted_by_token_ids(tmp_path):
    tokens = list(range(8))
    others = list(range(8, 16))
    tenant = "team/a"  # vLLM would not accept it as a salt.
    async with store_fleet(tmp_path) as fleet:
        config = DaemonConfig(node="c", socket_dir=tmp_path / "c", directory=fleet.target, pool_bytes=4096, store_bytes=1 << 20)
        await fleet.stack.enter_async_context(serve(config))
        nodes = fleet.cluster.router.cluster.registry.nodes
        async with kvferry.AsyncClient(SPEC, config.socket_dir, namespace=tenant) as client:
            for version in ("", "v1", "v2"):
                client.weight_version = version
                await client.put(tokens, random_kv(8))
            await client.put(others, random_kv(8))
            await client.put_value("a value", b"has another salt")
            await eventually(lambda: any(node.worker for node in nodes()), "the pool is listed")
            await fleet.admin("EvictPrefix", prefix={"token_ids": tokens, "tenant": tenant})
            assert await count_cached(fleet) == {"c.store0": 3}
        await eventually(lambda: not any(node.worker for node in nodes()), "the client has left")
        await fleet.admin("EvictPrefix", prefix={"token_ids": others, "tenant": tenant})
        assert await count_cached(fleet) == {"c.store0": 1}


async def test_erasing_a_model_covers_all_pipeline_stages_and_lists_the_engines_that_keep_their_own_cache(tmp_path):
    async with store_fleet(tmp_path) as fleet:
        await asyncio.gather(fleet.add("p", pp_size=2), fleet.add("d"))
        for name in ("p", "d"):
            await fleet.store(name, TEXT)
        for fields in ({}, {"tenant": "a", "everything": True}, {"weights": [""]}, {"tenant": f"a~{'0' * 40}"}):
            assert (await fleet.admin("EraseCache", **fields))["code"] == "INVALID_ARGUMENT"
        operation = (await fleet.admin("EraseCache", model="m"))["operation"]
        assert (operation["state"], operation["numBlocksDone"]) == ("succeeded", 9)
        assert "engines of d, p keep their own prefix caches" in operation["notes"][-1]
        assert not any((await count_cached(fleet)).values())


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


async def attach_ranks(fleet, name, ranks, **options):
    """Start a sidecar whose ranks each have their own store pool, if any, and return the workers of those pools."""
    enter = fleet.stack.enter_async_context
    folder = fleet.folder / name
    workers = []
    await enter(serve(DaemonConfig(node=name, socket_dir=folder, directory=fleet.target, pool_bytes=64 << 10, **options)))
    for rank in ranks:
        pools = await call(f"unix:{folder}/control.sock", api.OPEN_RANK, rank)
        await enter(Worker(folder / pools.transfer, replace(worker_info(layout=replace(LAYOUT, blocks=9), context=8), target="")))
        if pools.store:
            info = worker_info(Role.STORE, fingerprint=get_stage_fingerprint(rank.rank))
            workers.append(await enter(Worker(folder / pools.store, info)))

    def is_known():
        nodes = [each for each in fleet.cluster.router.cluster.registry.nodes() if each.sidecar == name]
        return nodes and sum(bool(each.worker) for each in nodes) == len(workers)

    await eventually(is_known, "the pools are listed", 30)
    return workers


async def test_prefix_operations_by_key_work_on_the_stores_of_a_second_data_parallel_rank(tmp_path):
    async with store_fleet(tmp_path) as fleet:
        ranks = [OpenRank("vllm", local % 2, local, 2, True, dp_rank=local // 2) for local in range(4)]
        for name in "pd":
            fleet.workers[name] = (await attach_ranks(fleet, name, ranks, store_bytes=STORE_BLOCKS * LAYOUT.block_bytes))[2:]
        await fleet.store("p", TEXT)
        for query in (QUERY, {"key": KEY}):
            found = await fleet.admin("LocatePrefix", prefix=query, instance="p")
            [match] = found["matches"]
            assert (found["key"], match["numCachedBlocks"], match["tiers"][0]["numBlocks"]) == (KEY, 3, 3)
        assert (await fleet.admin("PinPrefix", prefix=QUERY))["operation"]["summary"] == "3 blocks pinned on p"
        await fleet.admin("UnpinPrefix", prefix={"key": KEY})
        await fleet.admin("MigratePrefix", prefix={"key": KEY}, destination="d", move=True)
        assert {pool: count for pool, count in (await count_cached(fleet)).items() if count} == {"d.store2": 3, "d.store3": 3}
        await fleet.admin("EvictPrefix", prefix={"key": KEY})
        assert not any((await count_cached(fleet)).values())


async def test_second_host_of_a_multi_host_engine_is_not_listed_as_a_separate_instance(tmp_path):
    async with store_fleet(tmp_path) as fleet:
        await fleet.add("p", has_store=False)
        await attach_ranks(fleet, "worker", [OpenRank("vllm", 0, 0, 1, True, dp_rank=1)])
        assert [each["name"] for each in (await fleet.admin("ListInstances"))["instances"]] == ["p"]
        assert [each["name"] for each in (await fleet.admin("ListInstances", instance="worker"))["instances"]] == ["worker"]


async def test_router_warns_but_stays_ready_if_an_instance_cannot_use_its_kv_store(tmp_path):
    async with store_fleet(tmp_path) as fleet:
        why = "its cache has <b>cross-attention</b> layers"
        await asyncio.gather(fleet.add("p"), fleet.add("d", obstacle=why), fleet.add("d2", obstacle=why, has_store=False))
        await eventually(lambda: len(fleet.cluster.router.cluster.registry.nodes()) == 4, "all pools are listed")
        ready = await fleet.http.get("/ready")
        expected = f"d cannot use the KV store that --store-bytes asks for: {why}"
        assert (ready.status_code, ready.json()["whole"], ready.json()["warnings"]) == (200, True, [expected])
        warning = {"severity": "warning", "instance": "d", "message": expected, "isSecurity": False}
        assert warning | {"affectsClients": False, "model": ""} in (await fleet.admin("GetCluster"))["warnings"]
        await fleet.store("p", TEXT)
        assert why in (await fleet.admin("MigratePrefix", prefix=QUERY, destination="d"))["message"]


async def test_evicting_a_prefix_from_one_tier_leaves_it_in_the_other_tiers(tmp_path):
    text = ("the quick brown fox " * 99)[: 8 * LAYOUT.block_tokens]
    query = {"token_ids": list(text.encode())}

    async def has_tiers(*expected):
        [match] = (await fleet.admin("LocatePrefix", prefix=query))["matches"]
        return [(each["tier"], each["numBlocks"]) for each in match["tiers"]] == [(tier, 8) for tier in expected]

    async with store_fleet(tmp_path) as fleet:
        await fleet.add("p", disk_dir=tmp_path / "disk", disk_bytes=1 << 20, object_url=(tmp_path / "objects").as_uri())
        await fleet.store("p", text)
        await eventually(lambda: has_tiers("host", "disk", "object"), "all tiers have the prefix", 30)
        assert (await fleet.admin("EvictPrefix", prefix=query, tier="tape"))["code"] == "INVALID_ARGUMENT"
        await fleet.admin("EvictPrefix", prefix=query, tier="host")
        await fleet.store("p", text[::-1])  # The disk follows the pool's changes when it writes.
        await fleet.admin("EvictPrefix", prefix={"token_ids": query["token_ids"][::-1]})
        assert await has_tiers("disk", "object")
        await fleet.admin("EvictPrefix", prefix=query, tier="object")
        assert await has_tiers("disk")
