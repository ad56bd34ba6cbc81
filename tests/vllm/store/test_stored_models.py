"""On real vLLM, a second instance and a restarted one hit the store for each kind of model and input."""

import asyncio
import base64
import contextlib
import io
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from kvferry.control import Empty
from kvferry.proto.codec import api, rpc
from tests.support import healthy_fleets
from tests.support.daemons import directory_server, eventually
from tests.support.tiny_models import tiny_deepseek, tiny_mistral
from tests.vllm.support.deployment import AS_ON_GPU, Deployment, hits
from tests.vllm.support.fleet import expected_tokens, make_adapter, make_prompts
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.models import CACHING_MAMBA, MAMBA, gemma, llama, tiny_blip2, tiny_chunked, tiny_hybrid
from tests.vllm.support.stores import start, wait_until_listed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]

SAVES_DECODE_STATES = any(
    "keep_decode_resume_state" in source.read_text()
    for source in Path(PYTHON).parent.parent.glob("lib/*/site-packages/vllm/v1/core/single_type_kv_cache_manager.py")
)


@pytest.fixture
async def deployment(tmp_path_factory):
    folder = tmp_path_factory.mktemp("stored")
    async with contextlib.AsyncExitStack() as stack:
        started = Deployment(folder, stack)
        if not healthy_fleets.IS_ON:  # Otherwise the router serves the directory.
            started.directory = await stack.enter_async_context(directory_server(folder / "directory.sock", knows_blocks=True))
        yield started


@pytest.mark.parametrize(
    ("make_model", "flags", "other_flags", "block_tokens", "connector"),
    [
        pytest.param(gemma, "", "-tp 2", 32, {}, id="sliding-window-hybrid"),
        pytest.param(gemma, "--no-enable-prefix-caching", "-tp 2", 32, AS_ON_GPU, id="emulated-device"),
        pytest.param(tiny_hybrid, CACHING_MAMBA, "", 64, {}, id="mamba-hybrid"),
        pytest.param(tiny_chunked, "", "", 32, {}, id="chunked-attention"),
        pytest.param(partial(tiny_mistral, window=97), "", "", 32, {}, id="only-windows"),
        pytest.param(llama, "", "-tp 2", 32, {}, id="tp1-to-tp2"),
    ],
)
@pytest.mark.healthy_fleet
async def test_other_instances_hit_the_stored_kv_of_prompts_and_responses(
    deployment, tmp_path, make_model, flags, other_flags, block_tokens, connector
):
    deployment.connector = connector
    model = make_model(tmp_path)
    prompts = [make_prompts(length, 1, length)[0] for length in (200, 300, 507)]
    cold = [expected_tokens(model, [prompt])[0] for prompt in prompts]
    # The response to the last prompt fills a block, which its next turn hits too.
    turns = [*prompts[:2], prompts[2] + cold[2] + prompts[0]]
    expected = [*cold[:2], *expected_tokens(model, turns[2:])]
    last = 507 if make_model is tiny_hybrid and not SAVES_DECODE_STATES else 514
    num_stored = sum(length // block_tokens * block_tokens for length in (200, 300, last))
    first, second = await start(deployment, model, first=flags, second=f"{flags} {other_flags}")
    async with hits(first, 0):
        assert await first.generate(prompts) == cold
    await wait_until_listed(first)
    async with hits(second, num_stored):
        assert await second.generate(turns) == expected
    await second.wait_until_free()
    await deployment.stop(second)
    restarted = await deployment.restart(first, model, f"{flags} {other_flags}")
    second.sidecar.kill()
    async with hits(restarted, num_stored):
        assert await restarted.generate(turns) == expected
    await restarted.wait_until_free()


@pytest.mark.healthy_fleet
async def test_stored_kv_of_a_lora_adapter_hits_until_the_adapters_files_change(deployment, tmp_path):
    model = llama(tmp_path / "model")
    prompts = make_prompts("adapter", 2)
    first, second = await start(deployment, model, first="--enable-lora", second="--enable-lora")

    async def load(instance, name, seed):
        merged = make_adapter(model, tmp_path / name, seed)
        await instance.post("/v1/load_lora_adapter", lora_name=name, lora_path=str(tmp_path / name))
        return await asyncio.to_thread(expected_tokens, merged, prompts)  # The directory runs on this loop.

    expected = await load(first, "tuned", seed=1)
    async with hits(first, 0):
        assert await first.generate(prompts, model="tuned") == expected
    await wait_until_listed(first)
    await load(second, "copy", seed=1)
    async with hits(second, 2 * 192):
        assert await second.generate(prompts, model="copy") == expected
    async with hits(second, 0):
        assert await second.generate(prompts) == expected_tokens(model, prompts) != expected

    restarted = await deployment.restart(first, model, "--enable-lora")
    await restarted.post("/v1/load_lora_adapter", lora_name="tuned", lora_path=str(tmp_path / "tuned"))
    async with hits(restarted, 2 * 192):
        assert await restarted.generate(prompts, model="tuned") == expected
    await restarted.post("/v1/unload_lora_adapter", lora_name="tuned")
    changed = await load(restarted, "tuned", seed=2)
    await restarted.reset_prefix_cache()
    async with hits(restarted, 0):
        assert await restarted.generate(prompts, model="tuned") == changed != expected


@pytest.mark.healthy_fleet
async def test_stored_kv_of_an_image_prompt_is_keyed_by_the_image_content(deployment, tmp_path):
    model = tiny_blip2(tmp_path)
    flags = "--chat-template-content-format=string"
    first, second = await start(deployment, model, first=flags, second=flags)

    async def describe(instance, seed):
        image = io.BytesIO()
        Image.fromarray(np.random.default_rng(seed).integers(256, size=(32, 32, 3), dtype=np.uint8)).save(image, "PNG")
        url = f"data:image/png;base64,{base64.b64encode(image.getvalue()).decode()}"
        content = [{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": "What is in this picture? " * 6}]
        fields = {"model": "tiny", "max_tokens": 8, "temperature": 0, "ignore_eos": True, "return_token_ids": True}
        response = (await instance.post("/v1/chat/completions", messages=[{"role": "user", "content": content}], **fields)).json()
        return response["choices"][0]["token_ids"], response["usage"]["prompt_tokens"] // 32 * 32

    async with hits(first, 0):
        cold, num_stored = await describe(first, 1)
    await wait_until_listed(first)
    for instance in (second, await deployment.restart(first, model, flags)):
        async with hits(instance, num_stored):
            assert (await describe(instance, 1))[0] == cold
    async with hits(second, 0):
        assert (await describe(second, 2))[0] != cold


async def test_mla_latents_of_two_ranks_are_stored_once(deployment, tmp_path):
    """On CPUs, vLLM decodes MLA differently than it prefills, so the KV bytes are compared instead of tokens."""
    model = tiny_deepseek(tmp_path)
    flags = "--attention-backend=CPU_MLA --block-size=16 -tp 2"
    [prompt] = make_prompts("mla", 1)
    [instance] = await start(deployment, model, first=flags)

    async def hash_blocks(instance):
        return (await instance.post("/collective_rpc", method="hash_blocks")).json()["results"]

    blocks = (await instance.prefill(prompt))["remote_block_ids"][: len(prompt) // 16]
    computed = set(map((await hash_blocks(instance))[0].__getitem__, blocks))

    async def count_stored_bytes():
        total = 0
        for node in await deployment.directory.nodes():
            if ".store" in node.address.node:
                async with rpc.connect(node.control) as channel:
                    status = await rpc.call(channel, api.GET_STATUS, Empty(), 30, "store")
                total += status.pool.cached * status.info.worker.layout.block_bytes
        return total

    await eventually(count_stored_bytes, "stored", 30)
    assert await count_stored_bytes() == 192 * 2 * 576 * 4  # tokens, layers, elements, bytes
    restarted = await deployment.restart(instance, model, flags)
    async with hits(restarted, 192):
        await restarted.complete(prompt, max_tokens=1)
    assert len(computed) == 12
    assert all(computed <= set(rank) for rank in await hash_blocks(restarted))


@pytest.mark.healthy_fleet
async def test_data_parallel_engines_share_one_pool(deployment, tmp_path):
    model = llama(tmp_path)
    prompts = make_prompts("engines", 2)
    [instance] = await start(deployment, model, first="-dp 2")
    for rank, num_stored in enumerate((0, 2 * 192)):
        async with hits(instance, num_stored):
            tokens = await instance.generate(prompts, headers={"x-data-parallel-rank": str(rank)})
        assert tokens == expected_tokens(model, prompts)
        await wait_until_listed(instance)
    assert [node.address.node for node in await deployment.directory.nodes() if ".store" in node.address.node] == ["first.store0"]


async def test_sidecar_announces_why_an_engine_cannot_use_its_store(deployment, tmp_path):
    [instance] = await start(deployment, tiny_hybrid(tmp_path), first=f"{MAMBA} --no-enable-prefix-caching")
    [node] = await deployment.directory.nodes()
    assert "--enable-prefix-caching" in node.store_error
    assert node.store_error in instance.sidecar.log.read_text()
