"""Real vLLM instances reuse each other's KV exactly when they would have computed the same bytes, and never across tenants.

Tokens are compared with transformers. Every test also checks the connector's counters, because recomputation gives the right
tokens even if nothing is transferred.
"""

import asyncio
import base64
import contextlib
import io
import time
from dataclasses import replace
from functools import partial

import pytest
import pytest_asyncio
import torch
from safetensors.torch import load_file

import kvferry
from kvferry.common.protocol.weight_status import WEIGHTS_HEADER, parse_weight_status
from kvferry.config import Placement
from kvferry.workers.models import fingerprint
from tests.fakes import cluster
from tests.fakes.planted_misses import Chat, calling, write_text
from tests.support.daemons import all_free, eventually
from tests.support.tiny_models import copy_with_one_changed_byte
from tests.vllm.support.checks.exact_routing import check_stored_prefixes
from tests.vllm.support.checks.first_tokens import check_first_tokens
from tests.vllm.support.checks.pauses import check_request_at_paused_decode
from tests.vllm.support.fleet import Server, edited_copy, expected_tokens, make_adapter, make_prompts, start_fleet
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.traffic import Stream, wait_for_tokens

pytestmark = [
    pytest.mark.slow,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(900),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
]

ANNOUNCE_SECONDS = 3.0  # until the directory lists what a store has
EMBEDDINGS = "model.embed_tokens.weight"


@pytest_asyncio.fixture(loop_scope="module", scope="module")
async def shared_fleet(tmp_path_factory):
    async with start_fleet(tmp_path_factory.mktemp("fleet")) as fleet:
        yield fleet


@pytest_asyncio.fixture(loop_scope="module")
async def fleet(shared_fleet):
    yield shared_fleet
    for server in shared_fleet.pair:
        await server.reload(shared_fleet.old)
        await server.generate([[1]])
        await eventually(lambda server=server: all_free(server.sidecar), "no block has leaked")
    await wait_until_paired(shared_fleet)


async def wait_until_paired(fleet):
    """Wait for the router's next health check if its last one came between the updates of the two instances."""

    async def has_current_status(server):
        requested_at = time.monotonic()
        status = parse_weight_status((await server.http.get("/health")).headers[WEIGHTS_HEADER])
        return status.age_seconds is not None and status.age_seconds < time.monotonic() - requested_at

    # A busy engine's /health would otherwise give the router a status from between those updates, after this wait has ended.
    for server in fleet.pair:
        await eventually(partial(has_current_status, server), "/health has the engine's current weight version", 30)

    async def is_paired():
        return "incompatible" not in ((await fleet.router.http.get("/ready")).json()["why"] or "")

    await eventually(is_paired, "the router sees equal weight versions", 30)


async def assert_shares_kv(fleet, checkpoint, prompts):
    """The pair returns the checkpoint's tokens through hand-offs: first computed, then from the store."""
    expected = expected_tokens(checkpoint, prompts)
    for num_fetched in (0, len(prompts)):
        await wait_until_paired(fleet)
        async with fleet.decode.counts(received=len(prompts), lost=0), fleet.prefill.counts(fetched=num_fetched):
            assert await fleet.router.generate(prompts) == expected
        for server in fleet.pair:
            await server.reset_prefix_cache()


async def split(prefill, decode, prompts, **fields):
    """Send each prompt to two instances, as a router does."""
    outputs = []
    for prompt in prompts:
        outputs += await decode.generate([prompt], kv_transfer_params=await prefill.prefill(prompt, **fields), **fields)
    return outputs


@pytest.mark.healthy_fleet
async def test_first_token_comes_from_the_prefill_instance(fleet):
    await check_first_tokens(*fleet.pair)


@pytest.mark.parametrize("length", [1, 31, 32, 33, 700])
async def test_handoff_transfers_every_block_of_the_prompt_including_a_partly_filled_last_one(fleet, length):
    prompts = make_prompts(length, length=length)
    async with fleet.decode.counts(received=3, lost=0):
        assert await fleet.router.generate(prompts) == expected_tokens(fleet.old, prompts)
    block_bytes = 32 * 3 * 2 * 2 * 32 * 4  # tokens, layers, K and V, heads, head size, float32
    handoffs = (await fleet.prefill.sidecar.status()).handoffs[:3]
    assert [handoff.report.bytes for handoff in handoffs] == [-(-length // 32) * block_bytes] * 3


async def test_default_engine_announces_the_fingerprint_of_its_checkpoint(fleet):
    announced = (await fleet.newcomer.store_status()).info.worker.fingerprint
    assert announced.revision == fingerprint(fleet.new, torch.float32).revision
    assert announced.dtype in {f"float32, vLLM's, {isa}, 32 tokens a block" for isa in ("vec", "neon")}
    assert (announced.model, announced.quantization, announced.adapter) == ("LlamaForCausalLM", "none", "none")


async def test_kv_computed_with_dummy_weights_is_never_shared(fleet):
    prompts = make_prompts("dummy")
    assert await fleet.dummy.generate(prompts) != expected_tokens(fleet.old, prompts)
    await asyncio.sleep(ANNOUNCE_SECONDS)
    await assert_shares_kv(fleet, fleet.old, prompts)
    async with fleet.decode.counts(received=0, lost=3), fleet.dummy.counts(unidentified=3):
        assert await split(fleet.dummy, fleet.decode, prompts) == expected_tokens(fleet.old, prompts)
    async with fleet.dummy.counts(received=0, unidentified=3):
        await split(fleet.prefill, fleet.dummy, make_prompts("to dummy"))
    assert "--load-format dummy does not load" in fleet.dummy.log.read_text()

    # RL frameworks start engines this way and then send the real weights.
    for server in (fleet.dummy, fleet.decode):
        await server.stream_weights(fleet.new)
    async with fleet.decode.counts(received=3):
        assert await split(fleet.dummy, fleet.decode, prompts) == expected_tokens(fleet.new, prompts)


async def test_after_a_weight_reload_instances_share_only_kv_of_the_new_weights(fleet):
    prompts = make_prompts("reload")
    await assert_shares_kv(fleet, fleet.old, prompts)
    for server in fleet.pair:
        await server.reload(fleet.new)
    await assert_shares_kv(fleet, fleet.new, prompts)


async def test_streamed_weight_update_invalidates_stored_kv_and_kv_of_the_new_weights_is_shared(fleet):
    prompts = make_prompts("stream")
    await assert_shares_kv(fleet, fleet.old, prompts)
    await fleet.prefill.stream_weights(fleet.old)  # an update that the decode instance misses
    for checkpoint in (fleet.new, fleet.old):
        await fleet.prefill.stream_weights(checkpoint)
        await fleet.decode.stream_weights(checkpoint, reverse=True)
        await assert_shares_kv(fleet, checkpoint, prompts)


async def test_reloaded_engine_matches_engine_started_on_that_checkpoint(fleet):
    prompts = make_prompts("newcomer")
    others = make_prompts("newcomer's store")
    await fleet.prefill.reload(fleet.new)
    async with fleet.newcomer.counts(received=3):
        assert await split(fleet.prefill, fleet.newcomer, prompts) == expected_tokens(fleet.new, prompts)
    await fleet.prefill.generate(others)
    await fleet.wait_until_listed(fleet.prefill, sum(len(prompt) // 32 for prompt in prompts + others))
    async with fleet.newcomer.counts(fetched=3):
        assert await fleet.newcomer.generate(others) == expected_tokens(fleet.new, others)


@pytest.mark.parametrize("first", ["prefill", "decode"])
@pytest.mark.parametrize("reset", [True, False])
async def test_decode_recomputes_if_only_one_instance_of_the_pair_has_updated_its_weights(fleet, first, reset):
    prompts = make_prompts(f"rolling {first} {reset}")
    await getattr(fleet, first).reload(fleet.new, reset=reset)
    async with fleet.decode.counts(received=0, lost=3):
        assert await split(*fleet.pair, prompts) == expected_tokens(fleet.new if first == "decode" else fleet.old, prompts)


async def test_handoff_is_refused_between_engines_that_were_each_updated_once_to_different_weights(fleet):
    prompts = make_prompts("counts")
    await fleet.prefill.stream_weights(fleet.old)
    await fleet.decode.stream_weights(fleet.new)
    async with fleet.decode.counts(received=0, lost=3):
        assert await split(*fleet.pair, prompts) == expected_tokens(fleet.new, prompts)
    assert "have different weights" in fleet.decode.log.read_text()


async def test_kv_prefilled_before_a_weight_update_is_not_handed_off_after_it(fleet):
    prompts = make_prompts("held", count=1)
    params = await fleet.prefill.prefill(prompts[0])
    await fleet.prefill.reload(fleet.new, reset=False)
    await fleet.decode.reload(fleet.new)
    await fleet.prefill.generate([[1]])
    async with fleet.decode.counts(received=0):
        assert await fleet.decode.generate(prompts, kv_transfer_params=params) == expected_tokens(fleet.new, prompts)


async def test_stale_prefix_cache_is_not_handed_off_after_a_weight_update(fleet):
    prompts = make_prompts("no reset")
    await fleet.prefill.generate(prompts)
    await fleet.prefill.reload(fleet.new, reset=False)
    await fleet.decode.reload(fleet.new)
    async with fleet.decode.counts(received=3):
        assert await split(*fleet.pair, prompts) == expected_tokens(fleet.new, prompts)


@pytest.mark.parametrize("way", ["reload", "stream"])
async def test_first_request_after_a_weight_update_is_handed_off_without_a_prefix_cache_reset(fleet, way):
    prompts = make_prompts(f"first {way}", count=1, length=31)  # too short for a store lookup, which may take a step
    for server in fleet.pair:
        await (server.reload if way == "reload" else server.stream_weights)(fleet.new, reset=False)
    async with fleet.decode.counts(received=1, lost=0):
        assert await split(*fleet.pair, prompts) == expected_tokens(fleet.new, prompts)


async def test_kv_of_a_request_that_spans_a_weight_update_is_not_shared(fleet):
    [prompt] = make_prompts("in flight", count=1, length=64)
    stream = Stream(tuple(prompt), 900)
    running = asyncio.create_task(stream.read(fleet.prefill.http))
    await wait_for_tokens(stream, 1)
    await fleet.prefill.reload(fleet.new, reset=False)
    await fleet.decode.reload(fleet.new)
    await running
    # Each turn extends the conversation by one block, so a hit beyond the previous turn would be a block of that request.
    conversation = prompt + stream.tokens
    for end in range(32, 900, 32):
        response = await fleet.prefill.complete(conversation[: end + 1], max_tokens=1)
        assert response["usage"]["prompt_tokens_details"]["cached_tokens"] == end - 32
    async with fleet.decode.counts(received=1):
        assert await split(*fleet.pair, [conversation]) == expected_tokens(fleet.new, [conversation])


async def test_checkpoints_that_differ_in_one_byte_share_no_kv(fleet, tmp_path):
    prompts = make_prompts("one byte")
    edited = copy_with_one_changed_byte(fleet.new, tmp_path / "edited")
    await fleet.prefill.reload(edited)
    await fleet.prefill.generate(prompts)
    await fleet.wait_until_listed(fleet.prefill, sum(len(prompt) // 32 for prompt in prompts))
    async with fleet.newcomer.counts(fetched=0):
        assert await fleet.newcomer.generate(prompts) == expected_tokens(fleet.new, prompts)
    async with fleet.newcomer.counts(received=0, lost=3):
        await split(fleet.prefill, fleet.newcomer, make_prompts("one byte, handed off"))
    await fleet.decode.reload(edited)
    await assert_shares_kv(fleet, edited, make_prompts("one byte on both"))


async def test_direct_weight_write_suspends_kv_sharing_until_a_weight_version_is_set(fleet, tmp_path):
    prompts = make_prompts("direct")
    name = "model.layers.0.input_layernorm.weight"
    edited = tmp_path / "edited"
    with edited_copy(fleet.old, edited) as tensors:
        tensors[name] *= -1
    await assert_shares_kv(fleet, fleet.old, prompts)
    for server in fleet.pair:
        await server.rpc("overwrite_parameter", file=str(edited / "model.safetensors"), name=name)
        await server.reset_prefix_cache()
    async with fleet.decode.counts(received=0), fleet.prefill.counts(fetched=0):
        assert await split(*fleet.pair, prompts) == expected_tokens(edited, prompts)
    for server in fleet.pair:
        await server.rpc("kvferry_set_weight_version", version="run-7/step-1")
        await server.reset_prefix_cache()
    await assert_shares_kv(fleet, edited, prompts)


async def test_kv_is_still_shared_after_a_prefix_cache_reset_with_reset_external(fleet):
    await fleet.prefill.reset_prefix_cache("?reset_external=true")
    await assert_shares_kv(fleet, fleet.old, make_prompts("external"))


async def test_lora_handoff_requires_equal_adapter_content(fleet, tmp_path):
    prompts = make_prompts("lora")

    async def load(server, directory, seed):
        merged = make_adapter(fleet.old, tmp_path / directory, seed)
        await server.post("/v1/load_lora_adapter", lora_name="tuned", lora_path=str(tmp_path / directory))
        await server.generate([[1]], model="tuned")
        return merged

    await load(fleet.prefill, "p", seed=1)
    expected = expected_tokens(await load(fleet.decode, "d", seed=2), prompts)
    async with fleet.decode.counts(received=0, lost=4):
        assert await split(*fleet.pair, prompts, model="tuned") == expected
        params = await fleet.prefill.prefill(prompts[0], model="tuned")
        assert await fleet.decode.generate(prompts[:1], kv_transfer_params=params) == expected_tokens(fleet.old, prompts[:1])

    # The same name and path get the decode instance's weights, while vLLM still caches KV of the old ones.
    await fleet.prefill.post("/v1/unload_lora_adapter", lora_name="tuned")
    await load(fleet.prefill, "p", seed=2)
    await fleet.decode.reset_prefix_cache()
    async with fleet.decode.counts(received=3, lost=0):
        assert await split(*fleet.pair, prompts, model="tuned") == expected


async def test_sdk_responses_explain_cache_misses_caused_by_another_adapter_or_instance(fleet, tmp_path):
    make_adapter(fleet.old, tmp_path / "adapter", seed=3)
    urls = tuple(str(each.http.base_url).rstrip("/") for each in (fleet.prefill, fleet.newcomer))
    await fleet.prefill.post("/v1/load_lora_adapter", lora_name="planted", lora_path=str(tmp_path / "adapter"))
    # Placed by load, consecutive requests alternate between the instances, whose weights keep their stores apart.
    async with cluster.serving([], decode=urls, wait_ready=False, placement=Placement.LOAD) as router:
        records = router.router.cluster.registry.records
        await cluster.eventually(lambda: sum(each.is_ready for each in records.values()) == 2, "both are ready", 60)
        async with calling(router.url, 32) as callers:
            for caller in callers:
                first = await caller.send(chat := Chat((write_text(40),)))
                await caller.expect(chat, first, "routed_elsewhere", "unavailable", None, "last on")
                await caller.expect(replace(chat, model="planted"), first, "adapter_changed", "model_changed", "model_changed")
    await fleet.prefill.post("/v1/unload_lora_adapter", lora_name="planted")


async def test_new_router_finds_stored_prefixes_on_every_api_and_with_an_adapter(fleet, tmp_path):
    make_adapter(fleet.old, tmp_path / "adapter", seed=4)
    for server in fleet.pair:
        await server.post("/v1/load_lora_adapter", lora_name="routed", lora_path=str(tmp_path / "adapter"))
    await check_stored_prefixes(fleet.pair, fleet.directory, ("tiny", "routed"), ANNOUNCE_SECONDS)
    for server in fleet.pair:
        await server.post("/v1/unload_lora_adapter", lora_name="routed")


async def test_adapter_that_a_router_has_loaded_is_restored_by_its_successor(fleet, tmp_path):
    prompts = make_prompts("managed")[:1]
    expected = expected_tokens(make_adapter(fleet.old, tmp_path / "adapter", seed=5), prompts)
    prefill, decode = ((str(each.http.base_url).rstrip("/"),) for each in fleet.pair)

    @contextlib.asynccontextmanager
    async def start_router():
        async with cluster.serving([], prefill=prefill, decode=decode, wait_ready=False, admin_key="operator") as router:
            records = router.router.cluster.registry.records
            await cluster.eventually(lambda: sum(each.is_ready for each in records.values()) == 2, "both are ready", 60)
            router.http.headers["authorization"] = "Bearer operator"
            router.http.timeout = 180
            yield Server(router.http)

    async def is_listed():
        return "managed" in [card["id"] for card in (await fleet.decode.http.get("/v1/models")).json()["data"]]

    async with start_router() as router:
        await router.post("/v1/load_lora_adapter", lora_name="managed", lora_path=str(tmp_path / "adapter"))
    await fleet.decode.post("/v1/unload_lora_adapter", lora_name="managed")
    async with start_router() as router:
        await cluster.eventually(is_listed, "the adapter is loaded again", 60)
        async with fleet.decode.counts(received=1, lost=0):
            assert await router.generate(prompts, model="managed") == expected
        await router.post("/v1/unload_lora_adapter", lora_name="managed")
        assert not await is_listed()


async def test_prompt_token_ids_replace_the_messages_on_both_instances(fleet):
    prompt = make_prompts("given IDs")[0]
    [expected] = expected_tokens(fleet.old, [prompt])
    body = {"messages": [{"role": "user", "content": "other text"}], "kv_transfer_params": {"prompt_token_ids": prompt}}
    body |= {"max_tokens": len(expected), "temperature": 0, "ignore_eos": True, "return_token_ids": True}
    async with fleet.decode.counts(received=1, lost=0):
        response = await fleet.router.http.post("/v1/chat/completions", json=body)
    assert response.json()["choices"][0]["token_ids"] == expected


async def test_embeddings_handoff_requires_equal_embeddings(fleet):
    def embed(prompt):
        buffer = io.BytesIO()
        torch.save(load_file(fleet.old / "model.safetensors")[EMBEDDINGS][prompt], buffer)
        return base64.b64encode(buffer.getvalue()).decode()

    first, second = make_prompts("embeddings", count=2)
    for prompt, num_received in ((second, 0), (first, 1)):
        params = await fleet.prefill.prefill(None, prompt_embeds=embed(first))
        async with fleet.decode.counts(received=num_received):
            output = await fleet.decode.generate([None], prompt_embeds=embed(prompt), kv_transfer_params=params)
            assert output == expected_tokens(fleet.old, [prompt])


@pytest.mark.parametrize("way", ["header", "cache_salt"])
async def test_tenants_share_no_cache(fleet, way):
    [prompt] = make_prompts(f"tenants {way}", count=1)

    async def cached_tokens(tenant):
        fields = {"headers": {"x-kvferry-namespace": tenant}} if way == "header" else {"cache_salt": tenant}
        async with fleet.decode.counts(received=1), fleet.prefill.counts(fetched=0):
            response = await fleet.router.complete(prompt, **fields)
        handoff = (await fleet.prefill.sidecar.status()).handoffs[0]
        return response["usage"]["prompt_tokens_details"]["cached_tokens"], handoff.report.bytes

    cold = await cached_tokens("acme")
    assert cold[0] == 0
    assert (await cached_tokens("acme"))[1] == cold[1] / 7, "six of seven blocks are cached for the same tenant"
    before = await fleet.prefill.read_counter("prefix_cache_hits")
    assert await cached_tokens("globex") == cold
    assert await fleet.prefill.read_counter("prefix_cache_hits") == before


async def test_prefill_instance_pauses_while_its_kv_is_queued_at_a_paused_instance(fleet):
    await check_request_at_paused_decode(fleet.old, *fleet.pair)

    async def is_resumed():
        return "paused" not in ((await fleet.router.http.get("/ready")).json()["why"] or "")

    await eventually(is_resumed, "the router uses both instances", 30)


async def test_instances_share_kv_again_once_both_have_fetched_the_weights_that_a_trainer_published(fleet):
    prompts = make_prompts("published")
    await assert_shares_kv(fleet, fleet.old, prompts)

    async def fetch(server, handle):
        response = await server.post("/collective_rpc", method="kvferry_fetch_weights", kwargs={"handle": handle})
        await server.reset_prefix_cache()
        return response.json()["results"][0]

    async with kvferry.AsyncClient() as trainer:
        handle = await trainer.publish_weights("published/step-1", load_file(fleet.new / "model.safetensors"))
        relayed = (await fetch(fleet.prefill, handle))["handle"]
    assert "cannot fetch" in (await fetch(fleet.decode, handle))["error"]
    async with fleet.decode.counts(received=0, lost=3):
        others = make_prompts("half published")
        assert await split(*fleet.pair, others) == expected_tokens(fleet.old, others)
    assert "handle" in await fetch(fleet.decode, relayed)
    await assert_shares_kv(fleet, fleet.new, prompts)
    assert "published/step-1" in fleet.prefill.log.read_text()
