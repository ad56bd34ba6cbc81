"""Model architectures and parallel configurations on real vLLM, through a router that discovers the instances."""

import asyncio
import contextlib
from functools import partial

import httpx
import pytest

from tests.fakes.vllm import free_port, router_process
from tests.integration.daemons import Daemon, eventually
from tests.tiny_models import tiny_deepseek, tiny_llama
from tests.vllm.conftest import PYTHON
from tests.vllm.engines import POOL_BYTES
from tests.vllm.fleet import Server, expected_tokens, make_prompts
from tests.vllm.models import tiny_chunked, tiny_hybrid, tiny_moe
from tests.vllm.servers import minimal_config, ready, serving

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]

LENGTHS = (2, 32, 33, 128, 129, 200, 300)
# vLLM's CPU kernel handles one chunk per step. transformers would be slow with chunks that large.
MAMBA = '--hf-overrides={"mamba_chunk_size":2048}'
# With prefix caching, the CPU kernel for Mamba works only if no step crosses a block boundary.
CACHING_MAMBA = f"{MAMBA} --block-size=64 --max-num-batched-tokens=64"
llama = partial(tiny_llama, head_dim=32)


class Instance(Server):
    async def read_metric(self, name):
        """Return a metric summed over the data-parallel engines."""
        lines = (await self.http.get("/metrics")).text.splitlines()
        return sum(float(line.rpartition(" ")[2]) for line in lines if line.startswith(f"vllm:{name}{{"))

    async def read_counter(self, name):
        return await self.read_metric(f"{name}_total")

    async def wait_until_free(self):
        async def is_free():
            return not await self.read_metric("kv_cache_usage_perc")

        await eventually(is_free, "all blocks are released", 50)
        assert "no decode instance requested" not in self.log.read_text()


class Deployment:
    def __init__(self, folder, stack):
        self.folder, self.stack = folder, stack
        self.target = f"unix:{folder}/directory.sock"
        self.connector = {}

    async def start(self, name, model, flags):
        """Start a vLLM with its sidecar, which announces it if ``name`` is a role."""
        port = free_port()
        announced = (f"--role={name}", f"--engine-url={port}") if name in ("prefill", "decode") else ()
        sidecar = Daemon(
            name, self.folder, self.target, "--verify=full", "--store-bytes=16MiB", *announced, pool_bytes=POOL_BYTES
        )
        self.stack.push_async_callback(sidecar.close)
        log = self.folder / f"{name}.serve.log"
        flags = ("--worker-extension-cls=tests.vllm.parallel_extension.Extension", *flags.split())
        url = await self.stack.enter_async_context(
            serving(model, log, minimal_config(sidecar) | self.connector, *flags, forks=True, port=port)
        )
        http = httpx.AsyncClient(base_url=url, timeout=120, trust_env=False, limits=httpx.Limits(max_keepalive_connections=0))
        return Instance(await self.stack.enter_async_context(http), log, sidecar)

    async def start_pair(self, model, prefill_flags, decode_flags):
        pair = await self.start("prefill", model, prefill_flags), await self.start("decode", model, decode_flags)
        await ready([str(instance.http.base_url).rstrip("/") for instance in pair])
        return pair

    async def start_router(self, decode):
        """Start a router and wait until it uses both instances."""
        router = Server(await self.stack.enter_async_context(router_process([], [], extra=[f"--directory-listen={self.target}"])))

        async def hands_off():
            await router.complete([1, 2, 3])
            return await decode.read_counter("kvferry_received_prompts")

        await eventually(hands_off, "the first hand-off", 30)
        assert (await router.http.get("/ready")).json()["why"] is None
        return router


@pytest.fixture
async def deployment(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    async with contextlib.AsyncExitStack() as stack:
        yield Deployment(folder, stack)


def make_cases(model, seed):
    """Return prompts and transformers' output for them. The last prompt extends another, for a partial prefix cache hit."""
    prompts = [make_prompts(f"{seed} {length}", 1, length)[0] for length in LENGTHS]
    prompts.append(prompts[-1] + prompts[2])
    return prompts, [expected_tokens(model, [prompt])[0] for prompt in prompts]


async def hand_off(source, target, prompt, **fields):
    [tokens] = await target.generate([prompt], kv_transfer_params=await source.prefill(prompt), **fields)
    return tokens


async def check_both_directions(deployment, model, prefill, decode):
    router = await deployment.start_router(decode)
    prompts, expected = make_cases(model, "forward")
    async with decode.counts(received=len(prompts), lost=0):
        assert await router.generate(prompts) == expected
    assert await router.generate([[7]]) == expected_tokens(model, [[7]])
    prompts, expected = make_cases(model, "backward")
    async with prefill.counts(received=len(prompts) - 1, lost=0):
        assert await asyncio.gather(*(hand_off(decode, prefill, prompt) for prompt in prompts[:-1])) == expected[:-1]
    await asyncio.gather(prefill.wait_until_free(), decode.wait_until_free())


@pytest.mark.parametrize(
    ("make_model", "prefill_flags", "decode_flags"),
    [
        pytest.param(tiny_hybrid, *[f"{MAMBA} --no-enable-prefix-caching"] * 2, id="mamba"),
        pytest.param(tiny_chunked, "", "", id="chunked-attention"),
        pytest.param(llama, "-tp 4", "", id="replicated-heads"),
    ],
)
async def test_tokens_equal_those_of_transformers(deployment, tmp_path, make_model, prefill_flags, decode_flags):
    model = make_model(tmp_path)
    await check_both_directions(deployment, model, *await deployment.start_pair(model, prefill_flags, decode_flags))


@pytest.mark.parametrize(
    ("make_model", "prefill_flags", "decode_flags"),
    [pytest.param(tiny_hybrid, CACHING_MAMBA, CACHING_MAMBA, id="mamba"), pytest.param(llama, "-pp 2", "", id="stages")],
)
async def test_staging_on_the_emulated_device(deployment, tmp_path, make_model, prefill_flags, decode_flags):
    deployment.connector = {"kv_connector": "ConnectorAsOnGpu", "kv_connector_module_path": "tests.vllm.as_on_gpu"}
    model = make_model(tmp_path)
    await check_both_directions(deployment, model, *await deployment.start_pair(model, prefill_flags, decode_flags))


@pytest.mark.vllm_ci
async def test_pipeline_stages_and_tensor_parallel_ranks_on_two_nodes(deployment, tmp_path):
    model, nodes = llama(tmp_path), f"-tp 2 --nnodes=2 --master-addr=127.0.0.1 --master-port={free_port()}"
    await deployment.start("follower", model, f"{nodes} --node-rank=1 --headless")
    prefill, decode = await deployment.start_pair(model, "-pp 2", nodes)
    await check_both_directions(deployment, model, prefill, decode)
    prompts = make_prompts("store")
    await prefill.generate(prompts)
    await prefill.reset_prefix_cache()
    async with prefill.counts(fetched=len(prompts), lost=0):
        assert await prefill.generate(prompts) == expected_tokens(model, prompts)


async def test_every_pair_of_data_parallel_ranks_with_expert_parallelism(deployment, tmp_path):
    model, flags = tiny_moe(tmp_path), "-dp 2 --enable-expert-parallel --api-server-count=1"
    prefill, decode = await deployment.start_pair(model, flags, flags)
    await check_both_directions(deployment, model, prefill, decode)
    prompts = make_prompts("ranks", 4)
    async with decode.counts(received=4, lost=0):
        for number, (prompt, expected) in enumerate(zip(prompts, expected_tokens(model, prompts), strict=True)):
            source, target = ({"x-data-parallel-rank": str(rank)} for rank in divmod(number, 2))
            params = await prefill.prefill(prompt, headers=source)
            assert params["remote_dp_rank"] == number // 2
            assert await decode.generate([prompt], kv_transfer_params=params, headers=target) == [expected]


async def test_latents_reach_every_rank_of_an_unequal_peer(deployment, tmp_path):
    """On CPUs, vLLM decodes MLA differently than it prefills, so the KV bytes are compared instead of tokens."""
    flags = "--attention-backend=CPU_MLA --block-size=16"
    prefill, decode = await deployment.start_pair(tiny_deepseek(tmp_path), f"{flags} -tp 2", flags)
    await deployment.start_router(decode)

    async def hash_blocks(instance):
        return (await instance.post("/collective_rpc", method="hash_blocks")).json()["results"]

    for source, target, prompt in zip((prefill, decode), (decode, prefill), make_prompts("latent", 2), strict=True):
        params = await source.prefill(prompt)
        hashes = (await hash_blocks(source))[0]
        sent = {hashes[block] for block in params["remote_block_ids"][:-1]}
        async with target.counts(received=1, lost=0):
            await target.complete(prompt, kv_transfer_params=params)
        assert len(sent) == len(prompt) // 16
        assert all(sent <= set(rank) for rank in await hash_blocks(target))
        await source.wait_until_free()


async def test_packed_blocks_of_unequal_size_are_refused_by_name(deployment, tmp_path):
    model, prompts = llama(tmp_path), make_prompts("blocks", 1)
    prefill, decode = await deployment.start_pair(model, "", "--block-size=64")
    async with decode.counts(received=0, lost=1):
        assert [await hand_off(prefill, decode, prompts[0])] == expected_tokens(model, prompts)
    assert "--block-size: " in decode.log.read_text()
    await prefill.wait_until_free()
