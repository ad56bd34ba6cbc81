"""Requests through real sidecars: the store, hand-offs between full caches, and cancellation."""

import asyncio
import contextlib
from random import Random

import numpy as np
import pytest

from kvferry.common.protocol.generation import SamplingParams
from kvferry.control import Lease
from kvferry.errors import ConfigError, KvferryError, MemoryUnavailableError, PeerUnavailableError
from kvferry.keys import NO_NAMESPACE, Namespace, block_keys
from kvferry.kvstore.daemon.replication.peer_reader import PeerReader
from kvferry.layout import DType, Layout
from kvferry.proto.codec import api
from kvferry.types import OwnerId, Role
from kvferry.workers.reference.jobs import Job
from kvferry.workers.reference.scheduler import Sequence
from tests.fakes.mock_engine import FINGERPRINT
from tests.support.daemons import Worker, worker_info
from tests.workers.reference.engine_rig import compute, list_ids, stepping
from tests.workers.reference.rig import Node, ScriptedModel, build_order, running, serve_alone, split, wait_for

PROMPT = tuple(range(1, 65))
PARAMS = SamplingParams(80)


async def compute_alone(prompt, params):
    async with stepping(ScriptedModel()) as engine:
        return list_ids(await compute(engine, Sequence(list(prompt), params)))


@pytest.mark.parametrize("block_tokens", [4, 16, 24])
async def test_store_hits_only_whole_blocks_of_the_same_namespace(block_tokens, tmp_path):
    node = Node("x", Role.BOTH, block_tokens=block_tokens)
    async with running(tmp_path, node):
        output = await serve_alone(node.instance, Job(NO_NAMESPACE, PROMPT), PARAMS)
        for namespace, prompt, num_shared in [
            ("", PROMPT, 63),  # The last token is computed for its logits.
            ("", PROMPT[:41], 40),
            ("", (*PROMPT, *output, 1), 79),  # The last output token has no KV.
            ("", (9, *PROMPT[1:]), 0),
            ("other", PROMPT, 0),
        ]:
            job = Job(Namespace(namespace), prompt)
            params = SamplingParams(len(prompt) + 1)
            assert await serve_alone(node.instance, job, params) == await compute_alone(prompt, params)
            assert job.num_cached == num_shared // block_tokens * block_tokens
        await wait_for(node.has_idle_store, "the store's blocks are released")


async def test_stored_blocks_have_unsalted_keys_and_a_layer_major_layout(tmp_path):
    """The disks and buckets of every release have this format."""
    node = Node("x", Role.BOTH, block_tokens=4)
    async with running(tmp_path, node):
        await serve_alone(node.instance, Job(Namespace("tenant"), PROMPT), SamplingParams(65))
        await node.stop_worker()
        layout = Layout(layers=3, tensors=2, heads=2, head_dim=16, dtype=DType.FLOAT32, block_tokens=4)
        keys = block_keys(Namespace("tenant"), FINGERPRINT, 4, PROMPT)
        async with Worker(tmp_path / "x/store0", worker_info(Role.STORE, layout, fingerprint=FINGERPRINT)) as reader:
            blocks = await reader.call(api.LEASE, Lease(OwnerId("reader"), tuple(keys), Namespace("tenant")))
            kv = reader.tokens(blocks, len(PROMPT))
    np.testing.assert_array_equal(kv, np.broadcast_to(np.array(PROMPT)[:, None, None], kv.shape))


async def test_slow_restore_delays_no_other_request_and_can_be_cancelled(tmp_path, monkeypatch):
    asked = asyncio.Event()
    proceed = asyncio.Event()

    async def bring(_, keys, num_stored, namespace, *args, **kwargs):
        if namespace == "slow":
            asked.set()
            await proceed.wait()
        return num_stored

    monkeypatch.setattr(PeerReader, "bring", bring)
    node = Node("x", Role.BOTH)
    async with running(tmp_path, node):
        slow = asyncio.create_task(serve_alone(node.instance, Job(Namespace("slow"), PROMPT), PARAMS))
        await asked.wait()
        assert len(await serve_alone(node.instance, Job(NO_NAMESPACE, PROMPT), PARAMS)) == 16
        slow.cancel()
        await asyncio.wait([slow])
        assert slow.cancelled()
        assert node.is_idle
        proceed.set()
        await wait_for(node.has_idle_store, "the late lease is released")


async def test_full_caches_with_cancellations_give_right_tokens_and_free_all_blocks(tmp_path, run_seed):
    rng = Random(run_seed)
    prefills = [Node(name, Role.PREFILL, num_blocks=8, chunk_tokens=20) for name in ("p", "q")]
    decodes = [Node(name, Role.DECODE, num_blocks=8) for name in ("d", "e")]

    async def request():
        prompt = tuple(rng.choices(range(1, 256), k=rng.choice([1, 15, 16, 17, 64, 100])))
        params = SamplingParams(len(prompt) + rng.randint(1, 20))
        expected = await compute_alone(prompt, params)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(rng.choice([None, None, rng.uniform(0, 0.5)])):
                assert await split(rng.choice(prefills), rng.choice(decodes), Job(NO_NAMESPACE, prompt), params) == expected

    async with running(tmp_path, *prefills, *decodes):
        await asyncio.gather(*(request() for _ in range(30)))
        for node in (*prefills, *decodes):
            await wait_for(lambda node=node: node.is_idle, "the engine's blocks are free")
            await wait_for(node.has_idle_store, "the store's blocks are released")


async def test_failure_on_one_side_of_a_handoff_ends_the_other(tmp_path):
    prefill = Node("p", Role.PREFILL, chunk_tokens=16)
    decode = Node("d", Role.DECODE)

    def start(attempt, prompt=PROMPT):
        sending = prefill.instance.prefill(Job(Namespace(attempt), PROMPT), build_order(attempt))
        source = prefill.instance.cache.address
        receiving = serve_alone(decode.instance, Job(NO_NAMESPACE, prompt), PARAMS, attempt=attempt, source=source)
        return asyncio.create_task(sending), asyncio.create_task(receiving)

    async with running(tmp_path, prefill, decode):
        prefill.model.fail_at = [48]
        errors = await asyncio.gather(*start("failed step"), return_exceptions=True)
        assert all(isinstance(each, KvferryError) for each in errors), errors

        prefill.model.pause_at = 48
        sending, receiving = start("cancelled receiver")
        await wait_for(prefill.model.paused.is_set, "the prefill runs")
        receiving.cancel()
        await asyncio.wait([receiving])
        prefill.model.pause_at = None
        with pytest.raises(KvferryError):
            await sending

        with pytest.raises(PeerUnavailableError, match="different token IDs"):
            await asyncio.gather(*start("other tokenizer", PROMPT[::-1]))
        await wait_for(lambda: prefill.is_idle and decode.is_idle, "the blocks are free")


@pytest.mark.parametrize(("num_blocks", "block_tokens"), [(3, 16), (1, 64)])
async def test_worker_refuses_a_store_that_is_too_small(num_blocks, block_tokens, tmp_path):
    with pytest.raises((ConfigError, MemoryUnavailableError), match="--pool-bytes sizes the store"):
        async with running(tmp_path, Node("x", Role.BOTH, num_blocks=num_blocks, block_tokens=block_tokens)):
            pass
