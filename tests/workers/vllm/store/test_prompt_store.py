"""The vLLM connector's store code with real sidecars, and with memory in place of an engine."""

import asyncio
import contextlib
from types import SimpleNamespace

import numpy as np
import pytest

from kvferry.control import Empty
from kvferry.keys import block_keys
from kvferry.layout import Axis
from kvferry.proto.codec import api
from kvferry.workers.vllm.groups import Group, Groups
from kvferry.workers.vllm.messages.block_events import EvictedBlock, list_stored_blocks
from tests.fakes.vllm_store import make_request
from tests.kvstore.daemon.cluster import call, cluster_in
from tests.support.daemons import FINGERPRINT, Daemon, eventually
from tests.workers.vllm.store.store_rig import LATENT, LAYER_MAJOR, SIZE, STORE_BYTES, WHOLE, Engine, wait_for_counts

BLOCK_MAJOR = (Axis.BLOCK, Axis.LAYER, *LAYER_MAJOR[2:])
HYBRID = Groups.of([Group(SIZE), Group(SIZE, window=2 * SIZE), Group(SIZE, window=2, is_state=True)], 1)


@pytest.fixture
async def cluster(tmp_path):
    async with cluster_in(tmp_path) as started:
        started.node = await started.sidecar("a", store_bytes=STORE_BYTES)
        started.start = lambda *args, at="a", **options: started.stack.enter_async_context(
            Engine(tmp_path / at, *args, **options)
        )
        yield started


@pytest.mark.parametrize(("whole", "sizes"), [(WHOLE, (1, 2)), (WHOLE, (4, 1)), (WHOLE, (8, 2)), (LATENT, (2, 4))])
@pytest.mark.parametrize("is_remote", [False, True])
async def test_engine_restarted_with_another_tp_size_hits_the_same_stored_blocks(cluster, whole, sizes, is_remote):
    async with Engine(cluster.folder / "a", sizes[0], whole, is_remote=is_remote) as first:
        assert await first.compute(range(5 * SIZE), [[3, 9, 4, 17, 1]]) == 0
        await wait_for_counts(cluster.node, 5)
        assert not first.pool.num_held
    second = await cluster.start(sizes[1], whole, is_remote=is_remote)
    before = second.get([10, 15])
    assert await second.load(range(7 * SIZE), [range(10, 17)], SIZE) == 4 * SIZE
    assert np.array_equal(second.get([11, 12, 13, 14]), first.get([9, 4, 17, 1]))
    assert np.array_equal(second.get([10, 15]), before)
    status = await call(f"{cluster.node.control}#store1", api.GET_STATUS, Empty())
    assert (status.info.address.node, status.info.worker.layout.block_bytes) == ("a.store0", whole.block_bytes)


async def test_engine_reads_from_a_peer_with_another_tp_size_and_axis_order(cluster):
    await cluster.sidecar("b", store_bytes=STORE_BYTES)
    first = await cluster.start(2, order=BLOCK_MAJOR)
    second = await cluster.start(4, at="b")
    await first.compute(range(3 * SIZE), [[3, 9, 4]])
    await eventually(lambda: second.load(range(4 * SIZE), [[1, 2, 7, 8]]), "a hit", 60)
    assert np.array_equal(second.get([1, 2, 7]), first.get([3, 9, 4]))


async def test_engines_of_one_host_share_a_pool(cluster):
    first = await cluster.start(2)
    second = await cluster.start(2)
    await first.compute(range(3 * SIZE), [[3, 9, 4]])
    await wait_for_counts(cluster.node, 3)
    assert await second.load(range(3 * SIZE), [[1, 2, 7]]) == 3 * SIZE
    assert np.array_equal(second.get([1, 2, 7]), first.get([3, 9, 4]))


async def test_only_the_prefix_stored_for_all_ranks_is_a_hit_and_the_rest_is_computed_and_stored(cluster):
    engine = await cluster.start(4, per_pool=2)
    await engine.compute(range(2 * SIZE), [[3, 9]])
    await engine.compute([*range(SIZE), *range(SIZE)], [[3, 5]])
    await wait_for_counts(cluster.node, 3, "store2")
    last = block_keys("", FINGERPRINT, SIZE, range(2 * SIZE))[-1]
    assert await call(f"{cluster.node.control}#store2", api.EVICT_PROMPT, last.hex()) == 1
    assert await engine.compute(range(3 * SIZE), [[3, 9, 4]]) == SIZE
    await wait_for_counts(cluster.node, 4, "store2")
    assert await engine.load(range(3 * SIZE), [[11, 12, 13]]) == 3 * SIZE
    assert np.array_equal(engine.get([11, 12, 13]), engine.get([3, 9, 4]))


async def test_hybrid_model_hits_only_at_positions_whose_sliding_window_and_recurrent_state_are_stored(cluster):
    engine = await cluster.start(2, groups=HYBRID)
    target = [range(21, 29), range(29, 37), [37] * 8]
    engine.pool.cached[5 * SIZE, 2] = 15
    await engine.compute(range(5 * SIZE + 1), [range(1, 7), range(7, 13), [0] * 5 + [16]])
    await wait_for_counts(cluster.node, 5 + 2 + 1)
    assert await engine.load(range(8 * SIZE), target) == 5 * SIZE
    assert np.array_equal(engine.get([21, 22, 23, 24, 25, 32, 33, 37]), engine.get([1, 2, 3, 4, 5, 10, 11, 15]))
    assert await engine.load(range(5 * SIZE), target) == 0, "a state cannot be rewound to compute the last token"

    # A prompt that branches off the chain has vLLM save the state there, so the next one hits.
    branch = make_request([*range(2 * SIZE), *[0] * 4 * SIZE], shared_prefix_boundary=0)
    assert await engine.add(branch) == 0
    assert branch.shared_prefix_boundary == 2 * SIZE
    engine.pool.cached = {(2 * SIZE, 2): 17}
    for states in ([0, 17], [0, 17, 0, 18]):
        await engine.step(branch, 2 * SIZE, [range(1, 7), range(7, 13), states])
    engine.finish(branch)
    await engine.settle()
    await wait_for_counts(cluster.node, 8 + 2 + 2 + 1)  # also the two new blocks of its chain
    assert await engine.load([*range(2 * SIZE), *[1] * SIZE], target) == 2 * SIZE
    assert np.array_equal(engine.get([21, 22, 29, 30, 37]), engine.get([1, 2, 7, 8, 17]))
    assert not engine.pool.num_held


async def test_stored_response_includes_blocks_that_have_already_left_the_sliding_window(cluster):
    window = Groups.of([Group(SIZE), Group(SIZE, window=2 * SIZE - 1)])
    engine = await cluster.start(groups=window)
    request = make_request(range(1))
    await engine.add(request)
    for position in range(5 * SIZE - 1):
        first = max(0, position + 2 - 2 * SIZE) // SIZE
        tables = [range(1, 6), [0] * first + list(range(11 + first, 16))]
        await engine.step(request, 1, tables)
        request.all_token_ids.append(position + 1)
        request.num_tokens += 1
    assert tables[1][:3] == [0, 0, 0]
    engine.finish(request, tables)
    await engine.settle()
    await wait_for_counts(cluster.node, 4 + 3)
    assert await engine.load(range(6 * SIZE), [range(21, 27), range(31, 37)]) == 4 * SIZE
    assert np.array_equal(engine.get([21, 22, 23, 24, 33, 34]), engine.get([1, 2, 3, 4, 13, 14]))
    assert not engine.pool.num_held


async def test_stored_sliding_window_uses_the_prompt_length_at_lookup_even_if_the_prompt_grows_later(cluster):
    engine = await cluster.start(groups=Groups.of([Group(SIZE), Group(SIZE, window=SIZE)]))
    request = make_request(range(SIZE))
    await engine.add(request)
    request.num_prompt_tokens = 3 * SIZE
    await engine.step(request, 3 * SIZE, [[1, 2, 3], [4, 5, 6]])
    engine.finish(request)
    await engine.settle()
    await wait_for_counts(cluster.node, 1 + 1)


async def test_image_changes_the_store_keys_from_the_block_in_which_it_begins(cluster):
    def with_image(identifier):
        position = SimpleNamespace(offset=2 * SIZE + 1, length=SIZE)
        return {"mm_features": [SimpleNamespace(modality="image", mm_position=position, identifier=identifier, data=None)]}

    engine = await cluster.start()
    tables = [[1, 2, 3, 4]]
    await engine.compute(range(4 * SIZE), tables, **with_image("a" * 64))
    await wait_for_counts(cluster.node, 4)
    others = (with_image("a" * 64), with_image("b" * 64), {}, with_image("chosen by the client"))
    assert [await engine.load(range(4 * SIZE), tables, **fields) // SIZE for fields in others] == [4, 2, 2, 0]


@pytest.mark.parametrize("is_remote", [False, True])
async def test_kv_events_reflect_what_the_store_holds(cluster, is_remote):
    engine = await cluster.start(2, has_events=True, is_remote=is_remote)
    prompt = tuple(range(3 * SIZE))
    names = [b"A", b"B", b"C"]

    async def take_changes():
        changes = []
        await engine.run_until(lambda: changes.extend(engine.scheduler.take_changes()) or len(changes) >= 3)
        return tuple(changes)

    await engine.compute(prompt, [[3, 9, 4]], block_hashes=names)
    assert await take_changes() == list_stored_blocks(names, prompt, SIZE, "")
    await wait_for_counts(cluster.node, 3)
    assert await engine.load(prompt, [[3, 9, 4]], block_hashes=names) == 3 * SIZE
    await wait_for_counts(cluster.node, 3)
    assert not engine.scheduler.take_changes()
    engine.scheduler.forget_events()  # After AllBlocksCleared, a hit publishes the blocks again.
    assert await engine.load(prompt, [[3, 9, 4]], block_hashes=names) == 3 * SIZE
    assert await take_changes() == list_stored_blocks(names, prompt, SIZE, "")
    await wait_for_counts(cluster.node, 3)
    assert (
        await call(f"{cluster.node.control}#store0", api.EVICT_PROMPT, block_keys("", FINGERPRINT, SIZE, prompt)[-1].hex()) == 3
    )
    assert set(await take_changes()) == set(map(EvictedBlock, names))


async def test_engine_continues_when_its_sidecar_dies(tmp_path):
    sidecar = Daemon("a", tmp_path, "", f"--store-bytes={STORE_BYTES}")
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(sidecar.close)
        await eventually(lambda: asyncio.to_thread((sidecar.socket_dir / "control.sock").exists), "listening", 60)
        engine = await stack.enter_async_context(Engine(sidecar.socket_dir, 2, has_events=True))
        await engine.compute(range(2 * SIZE), [[3, 9]], block_hashes=[b"A", b"B"])
        assert len(engine.scheduler.take_changes()) == 2
        request = make_request(range(2 * SIZE), block_hashes=[])
        assert await engine.add(request) == 2 * SIZE
        before = engine.get([1, 2])
        sidecar.kill()
        await engine.run_until(lambda: not any(worker.pool.access for worker in engine.workers))
        assert not await engine.read(request, 2 * SIZE, [[1, 2]])
        assert engine.scheduler.count_stored(request, 0) == 0, "it is not read again"
        assert np.array_equal(engine.get([1, 2]), before)
        assert set(engine.scheduler.take_changes()) == {EvictedBlock(b"A"), EvictedBlock(b"B")}
        assert await engine.compute(range(SIZE), [[3]]) == 0


async def test_save_to_the_store_keeps_its_gpu_blocks_and_gives_no_hits_until_the_copy_ends(cluster):
    engine = await cluster.start(on_device=True)
    device = engine.device
    for index, stream in enumerate((device.compute, device.downloads)):
        prompt = range(index, index + 2 * SIZE)
        await engine.add(request := make_request(prompt))
        with stream.paused():
            await engine.step(request, 2 * SIZE, [[3, 9]])
            engine.finish(request)
            other = make_request(prompt)
            assert await engine.add(other) == 0
            engine.finish(other)
            assert engine.pool.num_held == 2
        await engine.settle()
        await wait_for_counts(cluster.node, 2 * index + 2)
        engine.caches[0][:, [1, 2]] = 0
        assert await engine.load(prompt, [[1, 2]]) == 2 * SIZE
        assert np.array_equal(engine.get([1, 2]), engine.get([3, 9]))
    await engine.run_until(device.has_pinned_its_pools)

    device.failure = "uncorrectable ECC error"
    await engine.compute(range(9, 9 + SIZE), [[5]])
    await wait_for_counts(cluster.node, 4)
    assert not engine.pool.num_held


@pytest.mark.slow
async def test_bad_blocks_leave_all_stores_after_their_readers_and_can_be_stored_again(cluster):
    peer = await cluster.sidecar("b", store_bytes=STORE_BYTES)
    source = await cluster.start(at="b")
    engine = await cluster.start()
    tokens = range(4 * SIZE)
    await source.compute(tokens, [[1, 2, 3, 4]], prefill_seconds=0.3)
    await eventually(lambda: engine.load(tokens, [[1, 2, 3, 4]]), "a hit", 60)
    finder = make_request(tokens)
    reader = make_request(tokens)
    for request in (finder, reader):
        assert await engine.add(request, SIZE) == 3 * SIZE
    assert await engine.read(finder, 3 * SIZE, [[1, 2, 3, 4]])
    engine.scheduler.abandon(finder.request_id, [0, 2 * SIZE, 3 * SIZE])  # The first block has not come from the store.
    engine.finish(finder)
    await engine.settle()
    await wait_for_counts(peer, 2)

    async def misses_bad_blocks():
        return await engine.load(tokens, [[5, 6, 7, 8]]) == 2 * SIZE

    await eventually(misses_bad_blocks, "new requests miss the blocks that are still in use")
    engine.finish(reader)
    await wait_for_counts(cluster.node, 2)
    assert await engine.compute(tokens, [[1, 2, 11, 12]]) == 2 * SIZE
    await wait_for_counts(cluster.node, 4)
    await eventually(lambda: source.load(tokens, [[1, 2, 13, 14]], 2 * SIZE), "the peer hits the new blocks", 20)
    assert np.array_equal(source.get([13, 14]), engine.get([11, 12]))
