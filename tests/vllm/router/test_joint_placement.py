"""Each option of the joint placement really happens in vLLM, and gives the tokens that transformers does."""

import asyncio
import contextlib
import math

import httpx
import pytest

from kvferry.config import Placement
from kvferry.proto.codec import rpc
from kvferry.router.main import DirectoryService
from kvferry.router.scheduling.policy import Demand
from tests.fakes import cluster as routers
from tests.fakes.vllm import free_port
from tests.support.daemons import Daemon, eventually
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.engines import POOL_BYTES
from tests.vllm.support.fleet import _FLAGS, Server, expected_tokens, make_prompts
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.servers import minimal_config, ready, serving
from tests.vllm.support.verifying import verify_fleet

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]


@pytest.fixture
async def fleet(tmp_path, monkeypatch):
    """Yield a checkpoint, a router, and its prefill and decode instance, whose weights were streamed from that checkpoint."""
    monkeypatch.setattr("kvferry.router.scheduling.index._LOOKUP_SECONDS", 30)
    old, new = (tiny_llama(tmp_path / name, seed, head_dim=32) for seed, name in enumerate(("old", "new")))
    async with routers.serving([], wait_ready=False, placement=Placement.JOINT) as cluster, contextlib.AsyncExitStack() as stack:
        directory = await rpc.new_server([DirectoryService(cluster.directory).handlers()])
        address = rpc.bind(directory, "127.0.0.1:0")
        servers = {}
        await directory.start()
        stack.push_async_callback(directory.stop, 0)
        for role in ("prefill", "decode"):
            port = free_port()
            log = tmp_path / f"{role}.serve.log"
            flags = (
                f"--store-bytes={4 * POOL_BYTES}",
                f"--role={role}",
                f"--engine-url=http://127.0.0.1:{port}",
                f"--rack={role}-rack",
            )
            sidecar = Daemon(role, tmp_path, address, *flags, pool_bytes=POOL_BYTES)
            stack.push_async_callback(sidecar.close)
            await sidecar.ready(cluster.directory)
            url = await stack.enter_async_context(serving(old, log, minimal_config(sidecar), *_FLAGS, port=port))
            http = httpx.AsyncClient(base_url=url, timeout=120, trust_env=False, headers={"connection": "close"})
            servers[url] = Server(await stack.enter_async_context(http), log, sidecar)
        await ready(list(servers))
        await verify_fleet(list(servers)[:1], list(servers)[1:])
        for server in servers.values():
            await server.stream_weights(new)
            await server.generate(make_prompts("warm-up", 1))

        async def has_pair():
            return any(cluster.router.cluster.registry.find_ready("tiny", "vllm"))

        await eventually(has_pair, "both instances are ready", 60)
        yield new, cluster, *servers.values()


@pytest.mark.healthy_fleet
async def test_router_chooses_between_handoff_local_prefill_fetch_and_recompute(fleet):
    checkpoint, cluster, prefill, decode = fleet
    router = Server(cluster.http)
    scheduler = cluster.router.cluster.scheduler
    records = {each.instance.rack: each for each in scheduler.registry.records.values()}
    sender = records["prefill-rack"]
    receiver = records["decode-rack"]

    async def check(prompts):
        assert await router.generate(prompts) == expected_tokens(checkpoint, prompts)

    async with decode.counts(received=4, lost=0):
        await check(make_prompts("pair", 4))
    profile = scheduler.get_profile(receiver.instance)
    assert profile.prefill.num_samples >= 4
    assert profile.kv_bytes_per_token.value == pytest.approx(3 * 2 * 2 * 32 * 4 * 224 / 200)  # 200 tokens take 7 blocks of 32.

    # The directory knows where a stored prefix ends, so the output must not fill another block.
    prompts = make_prompts("local", 6, length=674)
    sender.backlog.prefills.busy_until += 1e4
    async with decode.counts(received=0, lost=0):
        await check(prompts)
    assert 'kvferry_undivided_requests_total{why="local_prefill"} 6.0' in (await cluster.http.get("/metrics")).text

    async def is_stored():
        demands = [await cluster.router.backend.vllm.prefixes.refine(Demand("tiny"), {"prompt": each}, {}) for each in prompts]
        return all(each.stored_ratios == pytest.approx({receiver.instance.name: 672 / 674}) for each in demands)

    await eventually(is_stored, "the router sees the decode instance's store", 60)
    demand = await cluster.router.backend.vllm.prefixes.refine(Demand("tiny"), {"prompt": prompts[0]}, {})
    assert demand.stored_bytes_per_token == 3 * 2 * 2 * 32 * 4
    assert receiver.backlog.kv.capacity_tokens <= receiver.backlog.kv.max_cached_tokens < math.inf
    sender.backlog.prefills.busy_until = 0
    scheduler.policy.prefills_on_decodes = False  # The decode instance has these prompts cached, and would serve them alone.

    async def count_fetches(prompt, fetch_seconds):
        profile.prefill.coefficients = 0.01, 1e-3, 0
        scheduler.network.predict_seconds = lambda source, *_, **__: fetch_seconds * (source.label == "decode")
        async with decode.counts(received=1, lost=0):
            await check([prompt])
        return await prefill.read_counter("kvferry_fetched_prompts")

    assert await count_fetches(prompts.pop(), 100) == 0
    assert "request=read-" not in decode.sidecar.log.read_text()
    while not await count_fetches(prompts.pop(), 0):
        assert prompts, "no prefix was fetched"
        await asyncio.sleep(3.5)  # On a busy machine a read can time out, after which the sidecar avoids the peer for 3 s.
