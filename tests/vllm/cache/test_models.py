"""Model architectures and parallel configurations on real vLLM, through a router that discovers the instances."""

import asyncio
import contextlib
import json
import re

import pytest

from tests.fakes.vllm import free_port
from tests.support.daemons import eventually
from tests.support.tiny_models import tiny_deepseek
from tests.vllm.support.deployment import AS_ON_GPU, Deployment, check_both_directions, hand_off
from tests.vllm.support.fleet import expected_tokens, make_adapter, make_prompts
from tests.vllm.support.installed import IS_OFFICIAL, OTHER_PYTHON, PYTHON
from tests.vllm.support.models import CACHING_MAMBA, MAMBA, gemma, llama, tiny_chunked, tiny_hybrid, tiny_moe
from tests.vllm.support.servers import ready

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]


@pytest.fixture
async def deployment(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    async with contextlib.AsyncExitStack() as stack:
        yield Deployment(folder, stack)


@pytest.mark.parametrize(
    ("make_model", "prefill_flags", "decode_flags"),
    [
        pytest.param(tiny_hybrid, *[f"{MAMBA} --no-enable-prefix-caching"] * 2, id="mamba"),
        pytest.param(tiny_chunked, "", "", id="chunked-attention"),
        pytest.param(llama, "-tp 4", "", id="replicated-heads"),
    ],
)
@pytest.mark.healthy_fleet
async def test_handoffs_in_both_directions_give_the_same_tokens_as_hf_transformers(
    deployment, tmp_path, make_model, prefill_flags, decode_flags
):
    model = make_model(tmp_path)
    await check_both_directions(deployment, model, *await deployment.start_pair(model, prefill_flags, decode_flags))


@pytest.mark.parametrize(
    ("make_model", "prefill_flags", "decode_flags"),
    [
        pytest.param(tiny_hybrid, CACHING_MAMBA, CACHING_MAMBA, id="mamba"),
        pytest.param(llama, "-pp 2", "", id="stages"),
        pytest.param(gemma, "-pp 2", "", id="stages-with-windows"),
    ],
)
@pytest.mark.healthy_fleet
async def test_host_staged_handoffs_work_in_both_directions_on_an_emulated_gpu(
    deployment, tmp_path, make_model, prefill_flags, decode_flags
):
    deployment.connector = AS_ON_GPU
    model = make_model(tmp_path)
    await check_both_directions(deployment, model, *await deployment.start_pair(model, prefill_flags, decode_flags))


@pytest.mark.healthy_fleet
@pytest.mark.parametrize("settings", [{}, {"reshard": True}], ids=["default", "reshard"])
async def test_recurrent_states_are_resharded(deployment, tmp_path, settings):
    model = tiny_hybrid(tmp_path)
    flags = f"{MAMBA} --no-enable-prefix-caching --block-size=64"
    deployment.settings = settings
    await check_both_directions(deployment, model, *await deployment.start_pair(model, f"{flags} -tp 2", flags))


@pytest.mark.healthy_fleet
@pytest.mark.skipif(not IS_OFFICIAL, reason="needs the pages of GPU backends")
async def test_hybrid_hands_off_between_the_block_sizes_that_vllm_derives(deployment, tmp_path):
    """As in vLLM's recipe for Kimi K3, the prefill instance has more ranks than KV heads, and only it caches prefixes."""
    model = tiny_hybrid(tmp_path, num_key_value_heads=1)
    flags = f"{MAMBA} --attention-backend=CUSTOM --block-size=16"
    prefill_flags = f"{flags} -tp 2 --max-num-batched-tokens=48"
    pair = await deployment.start_pair(model, prefill_flags, f"{flags} --no-enable-prefix-caching")
    metrics = [(await each.http.get("/metrics")).text for each in pair]
    assert [re.search(r'\bblock_size="(\d+)"', text)[1] for text in metrics] == ["48", "80"]
    await check_both_directions(deployment, model, *pair)


async def test_adapter_that_is_loaded_on_first_use_is_handed_off(deployment, tmp_path, monkeypatch):
    model = llama(tmp_path / "model")
    merged = make_adapter(model, tmp_path / "tuned", 1)
    config = tmp_path / "tuned" / "adapter_config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"peft_type": "LORA", "base_model_name_or_path": str(model)}))
    monkeypatch.setenv("VLLM_LORA_RESOLVER_CACHE_DIR", str(tmp_path))
    monkeypatch.setenv("VLLM_ALLOW_RUNTIME_LORA_UPDATING", "1")
    _, decode = await deployment.start_pair(model, "--enable-lora", "--enable-lora")
    router = await deployment.start_router(decode)
    num_before = await decode.read_counter("kvferry_received_prompts")

    async def hands_off():
        await router.complete([1, 2, 3], model="tuned")
        return await decode.read_counter("kvferry_received_prompts") > num_before

    await eventually(hands_off, "a hand-off with the adapter", 60)
    prompts = make_prompts("resolved", 2)
    async with decode.counts(received=2, lost=0):
        assert await router.generate(prompts, model="tuned") == expected_tokens(merged, prompts)


@pytest.mark.skipif(OTHER_PYTHON in ("", PYTHON), reason="needs a second vLLM")
@pytest.mark.parametrize("make_model", [llama, gemma], ids=["llama", "windows"])
@pytest.mark.healthy_fleet
async def test_kv_is_handed_off_between_two_vllm_versions(deployment, tmp_path, make_model):
    model = make_model(tmp_path)
    prefill, decode = await deployment.start_pair(model, "", "", OTHER_PYTHON)
    assert len({(await each.http.get("/version")).json()["version"] for each in (prefill, decode)}) == 2
    await check_both_directions(deployment, model, prefill, decode)
    if make_model is llama:
        prompts = make_prompts("store", 20)
        await prefill.generate(prompts, max_tokens=1)

        async def reads_the_other_store():
            """A stalled machine can delay a report to the directory, so the first prompts may miss."""
            prompt = prompts.pop()
            assert await decode.generate([prompt]) == expected_tokens(model, [prompt])
            await asyncio.sleep(0.5)
            return await decode.read_counter("kvferry_fetched_prompts")

        assert not await decode.read_counter("kvferry_fetched_prompts")
        await eventually(reads_the_other_store, "a hit on the other release's blocks", 60)


@pytest.mark.parametrize("pooling", ["MEAN", "ALL", "LAST"])
async def test_pooling_model_shares_no_kv_through_the_store(deployment, tmp_path, pooling):
    """Nothing checks its KV for NaN. vLLM also turns its prefix cache off for the model with MEAN, and per request with ALL."""
    task, kind = ("token_embed", "tok") if pooling == "ALL" else ("embed", "seq")
    config = f'--pooler-config={{"task":"{task}","{kind}_pooling_type":"{pooling}"}}'
    instance = await deployment.start("single", llama(tmp_path), f"--runner=pooling --convert=embed --max-model-len=256 {config}")
    await ready([str(instance.http.base_url).rstrip("/")])
    [prompt] = make_prompts("pooling", 1, 40)
    async with instance.counts(fetched=0, lost=0):
        responses = []
        for _ in range(3):
            responses.append(await instance.post("/pooling", model="tiny", input=prompt, task=task))
            await instance.reset_prefix_cache()
    first, *others = (response.json()["data"][0]["data"] for response in responses)
    assert others == [first] * 2


@pytest.mark.healthy_fleet
async def test_pipeline_stages_and_tensor_parallel_ranks_hand_off_between_two_nodes(deployment, tmp_path):
    model = llama(tmp_path)
    nodes = f"-tp 2 --nnodes=2 --master-addr=127.0.0.1 --master-port={free_port()}"
    await deployment.start("follower", model, f"{nodes} --node-rank=1 --headless")
    prefill, decode = await deployment.start_pair(model, "-pp 2", nodes)
    await check_both_directions(deployment, model, prefill, decode)
    prompts = make_prompts("store")
    await prefill.generate(prompts)
    await prefill.reset_prefix_cache()
    async with prefill.counts(fetched=len(prompts), lost=0):
        assert await prefill.generate(prompts) == expected_tokens(model, prompts)


@pytest.mark.healthy_fleet
async def test_every_pair_of_data_parallel_ranks_hands_off_with_expert_parallelism(deployment, tmp_path):
    model = tiny_moe(tmp_path)
    flags = "-dp 2 --enable-expert-parallel"
    prefill, decode = await deployment.start_pair(model, flags, flags)
    await check_both_directions(deployment, model, prefill, decode)
    prompts = make_prompts("ranks", 4)
    async with decode.counts(received=4, lost=0):
        for number, (prompt, expected) in enumerate(zip(prompts, expected_tokens(model, prompts), strict=True)):
            source, target = ({"x-data-parallel-rank": str(rank)} for rank in divmod(number, 2))
            params = await prefill.prefill(prompt, headers=source)
            assert params["remote_dp_rank"] == number // 2
            assert await decode.generate([prompt], kv_transfer_params=params, headers=target) == [expected]


async def test_mla_latent_kv_reaches_every_rank_of_a_peer_with_another_tp_size(deployment, tmp_path):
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


async def test_unsupported_block_size_mismatch_is_logged_with_its_flag_and_the_prompt_is_recomputed(deployment, tmp_path):
    model = llama(tmp_path)
    prompts = make_prompts("blocks", 1)
    prefill, decode = await deployment.start_pair(model, "", "--block-size=64")
    async with decode.counts(received=0, lost=1):
        assert [await hand_off(prefill, decode, prompts[0])] == expected_tokens(model, prompts)
    assert "--block-size: " in decode.log.read_text()
    await prefill.wait_until_free()
