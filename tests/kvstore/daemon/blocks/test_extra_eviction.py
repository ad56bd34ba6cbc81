"""SGLang's windows and other state are evicted with their pages, from every tier of a real sidecar behind a real router."""

from dataclasses import replace
from types import SimpleNamespace

from kvferry.common.protocol.extra_keys import ExtraKeys
from kvferry.control import Acquire, Empty, Seal
from kvferry.keys import BlockKey
from kvferry.proto.codec import api
from tests.fakes import stores
from tests.fakes.cluster import eventually
from tests.router.conftest import patient_router  # noqa: F401
from tests.support.daemons import FINGERPRINT, LAYOUT

HICACHE = replace(FINGERPRINT, dtype="float32, HiCache page_first")
# Each state fills one object.
SIZE = LAYOUT.block_tokens
STATE = ExtraKeys("mamba", 8)
TEXT = "a" * 3 * SIZE
BRANCH = "a" * SIZE + "b" * SIZE
PAGES, BRANCH_PAGES = (stores.compute_keys(text, fingerprint=HICACHE) for text in (TEXT, BRANCH))
QUERY = {"token_ids": list(TEXT.encode())}


def test_block_keys_of_a_hicache_sliding_window_pool_stay_compatible_with_stored_data():
    keys = ExtraKeys("swa", 2).derive([BlockKey(bytes(range(16)))])
    assert [key.hex() for key in keys] == ["283828c548d1706f6f6c0a0b0c0d0e0f", "293828c548d1706f6f6c0a0b0c0d0e0f"]


async def test_blocks_of_extra_hicache_pools_are_evicted_with_their_kv_pages(tmp_path, monkeypatch):
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.02)
    monkeypatch.setattr(stores, "get_stage_fingerprint", lambda _: HICACHE)
    objects = tmp_path / "objects"
    state = STATE.derive(PAGES[-1:])

    async def store(*chains):
        for keys in chains:
            held = await worker.call(api.ACQUIRE, Acquire("r/prefill", keys, len(keys), skip_restore=True))
            await worker.call(api.SEAL, Seal("r/prefill", held.blocks, keys))
            await worker.release("r/prefill")

        async def is_written():
            return (await count_blocks())[1:] == (num_blocks, 16)

        num_blocks = (await count_blocks())[0]
        await eventually(is_written, "all tiers have the blocks")

    def list_objects():
        return [each for each in objects.rglob("*") if each.is_file() and "#" not in each.name]

    def has_short_run(keys):
        return any(each.name == f"{keys[-1].hex()}.short" for each in list_objects())

    async def count_blocks():
        """Return the blocks in memory, on disk and in objects with whole runs."""
        status = await stores.call(target, api.GET_STATUS, Empty())
        num_objects = sum(each.suffix != ".short" for each in list_objects())
        return status.pool.cached, status.disk and status.disk.blocks, 8 * num_objects

    async def act_on_finding():
        sketch = SimpleNamespace(tokens=QUERY["token_ids"], num_cached=0, num_loaded=len(TEXT))
        served = SimpleNamespace(target=SimpleNamespace(model="m", monitor=SimpleNamespace(adapters=())), sketch=sketch)
        finding = SimpleNamespace(served=served, page=SimpleNamespace(first_token=SIZE))
        return await fleet.cluster.router.admin._findings._evict_stored(finding, "", "", (0, 0))

    async with stores.store_fleet(tmp_path) as fleet:
        await fleet.add("p", disk_dir=tmp_path / "disk", disk_bytes=1 << 20, object_url=f"file://{objects}")
        [worker] = fleet.workers["p"]
        target = f"{fleet.controls['p']}#store0"
        await store(BRANCH_PAGES, STATE.derive(BRANCH_PAGES[-1:]), PAGES, state)
        await eventually(lambda: has_short_run(PAGES) and has_short_run(BRANCH_PAGES), "the bucket has the pages")
        await fleet.admin("EvictPrefix", prefix=QUERY, tier="host")
        assert await count_blocks() == (10, 20, 16)
        await fleet.admin("EvictPrefix", prefix={"key": PAGES[-1].hex()[:8]})
        assert await count_blocks() == (10, 10, 16)
        await fleet.admin("EvictPrefix", prefix=QUERY, tier="object")
        assert await count_blocks() == (10, 10, 8)
        assert not has_short_run(PAGES)
        assert has_short_run(BRANCH_PAGES)

        await store(state)  # It has outlived its page.
        await fleet.admin("EvictPrefix", prefix=QUERY)
        assert await count_blocks() == (10, 10, 16)

        await store(PAGES, state)
        await worker.call(api.ACQUIRE, Acquire("reader/prefill", state, len(state), skip_restore=True))
        assert "may still have" in await act_on_finding()
        await worker.release("reader/prefill")
        assert "No store has" in await act_on_finding()
        assert await count_blocks() == (10, 10, 8)

        await store(stores.compute_keys("c" * 9 * SIZE, fingerprint=HICACHE)[1:])  # Its object is not aligned with the prompt.
        await fleet.admin("EvictPrefix", prefix={"token_ids": [*b"c" * 9 * SIZE]}, tier="object")
        assert await count_blocks() == (18, 18, 8)
