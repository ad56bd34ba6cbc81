"""The KV audit on real vLLM: ``kvferry verify`` passes on healthy fleets, and planted faults are located."""

import contextlib
import json
import os
import re
from collections import Counter
from functools import partial
from random import Random
from types import SimpleNamespace
from unittest import mock

import httpx
import pytest
import pytest_asyncio

from tests.fakes.verify import ADMIN_KEY, AUDIT_KEY, audit, call, check_passes, count_stored, find_faults, get_place
from tests.fakes.vllm import free_port, router_process
from tests.support.daemons import Daemon, eventually
from tests.support.tiny_models import tiny_deepseek, tiny_gemma3, tiny_llama
from tests.vllm.support.deployment import AS_ON_GPU, Deployment, Instance, start
from tests.vllm.support.engines import POOL_BYTES
from tests.vllm.support.fleet import Server, edited_copy, expected_tokens, make_prompts
from tests.vllm.support.installed import IS_OFFICIAL, PYTHON
from tests.vllm.support.models import CACHING_MAMBA, tiny_delta_net, tiny_hybrid, tiny_moe
from tests.vllm.support.planting import EXTENSION, LAYER, planting
from tests.vllm.support.readme import read_nixl_recipe
from tests.vllm.support.servers import minimal_config, ready, serving
from tests.vllm.support.verifying import wait_until_listed

pytestmark = [
    pytest.mark.timeout(1800),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
    pytest.mark.asyncio(loop_scope="module"),
]

PAIR = ("prefill", "decode")
CHECKS = ("hand-off", "speed", "memory", "peer", "load")
TUNED_UCX = {"UCX_NET_DEVICES": "lo", "UCX_MM_ERROR_HANDLING": "y"}
GPU_PAGES = "--attention-backend=CUSTOM" if IS_OFFICIAL else ""


@contextlib.asynccontextmanager
async def start_fleet(folder, model, configure, prefill_flags, decode_flags, tiers=()):
    """Yield a pair behind a router that audits every request. ``configure`` gets a vLLM role and a sidecar."""
    async with contextlib.AsyncExitStack() as stack:
        deployment = Deployment(folder, stack)
        instances = []
        for name, role, flags in (("prefill", "kv_producer", prefill_flags), ("decode", "kv_consumer", decode_flags)):
            options = f"--role={name}", f"--engine-url={(port := free_port())}", "--store-bytes=32MiB", *tiers
            stack.push_async_callback((sidecar := Daemon(name, folder, deployment.target, *options, pool_bytes=POOL_BYTES)).close)
            log = folder / f"{name}.serve.log"
            tiers = ()
            server = serving(model, log, configure(role, sidecar), EXTENSION, *flags.split(), port=port)
            with mock.patch.dict(os.environ, KVFERRY_AUDIT_KEY=AUDIT_KEY):
                http = httpx.AsyncClient(base_url=await stack.enter_async_context(server), timeout=600, trust_env=False)
            instances.append(Instance(await stack.enter_async_context(http), log, sidecar))
        await ready([each.url for each in instances])
        flags = [f"--directory-listen={deployment.target}", f"--admin-key={ADMIN_KEY}", "--audit-rate=1", "--stall-timeout=0"]
        router = Server(await stack.enter_async_context(router_process([], [], extra=flags)))
        url = str(router.http.base_url)
        await wait_until_listed(url, 2, has_stores="--no-enable-prefix-caching" not in decode_flags)
        yield SimpleNamespace(prefill=instances[0], decode=instances[1], router=router, url=url, folder=folder, model=model)


async def wait_for_stores(router):
    """Return the router's URL once it lists both instances with their stores."""
    url = str(router.http.base_url)
    await wait_until_listed(url, 2)
    return url


def configure_staged(role, sidecar):
    return minimal_config(sidecar) | AS_ON_GPU | {"kv_role": role}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fleet(tmp_path_factory):
    """TP2 to TP1 on the staged path."""
    folder = tmp_path_factory.mktemp("audit")
    model = tiny_llama(folder / "model", head_dim=32)
    tiers = f"--disk-dir={folder}/disk", "--disk-bytes=32MiB", f"--object-url={folder}/objects"
    async with start_fleet(folder, model, configure_staged, f"-tp 2 {GPU_PAGES}", GPU_PAGES, tiers) as started:
        yield started


async def wait_until_stored(fleet, prompt):
    async def is_stored():
        return count_stored(fleet.url, prompt) >= len(prompt) // 32

    await eventually(is_stored, "the prompt is stored", 60)


@contextlib.asynccontextmanager
async def audited(fleet, outcome):
    """Wait until the continuous audit has judged the request that the block sends."""

    async def count():
        text = (await fleet.router.http.get("/metrics")).text
        return Counter({name: float(value) for name, value in re.findall(r'kvferry_audits_total{outcome="(\w+)"} (\S+)', text)})

    async def has_ended():
        return await count() != before

    before = await count()
    yield
    await eventually(has_ended, "the request is audited", 300)
    assert await count() - before == {outcome: 1}


def list_objects(fleet):
    return [path for path in (fleet.folder / "objects").rglob("*") if path.is_file()]


def check_compared_exactly(report):
    for row in json.loads(report)["results"]:
        if row["check"] in ("hand-off", "memory", "disk", "peer", "object"):
            assert row["coverage"]["num_exact_tokens"], row
            assert not row["coverage"]["not_compared"], row


async def test_verify_command_passes_on_a_healthy_fleet_and_leaves_no_test_kv_in_the_object_store(fleet):
    report = check_passes(fleet.url, (*CHECKS, "disk", "object"))
    assert not list_objects(fleet)
    check_compared_exactly(report)
    assert '"tensor_parallel_size": "2"' in report
    assert not any(secret in report for secret in ("127.0.0.1", str(fleet.folder), ADMIN_KEY))


@pytest.mark.parametrize(("kind", "block"), [("foreign", 1), ("heads", 0), ("scale", 0), ("bit", 0)])
async def test_verify_locates_a_corrupted_handoff(fleet, kind, block):
    async with planting(fleet.decode, kind, position=block):
        assert find_faults(fleet.url, "hand-off") == {("decode-0", 0, LAYER, block, "hand-off")}


async def test_partly_filled_block_is_audited(fleet):
    async with planting(fleet.decode, "foreign", position=2):
        assert get_place(audit(fleet.url, PAIR, make_prompts("last", 1, 76)[0])) == ("decode", 0, LAYER, 2, "hand-off")


@pytest.mark.parametrize(
    ("fault", "place"),
    [
        ({"kind": "weights", "layer": "model.layers.1.input_layernorm"}, (0, LAYER, 0)),
        ({"kind": "foreign", "position": 1, "rank": 1}, (1, LAYER, 1)),
    ],
    ids=["stale-weights", "valid-checksum"],
)
async def test_verify_locates_wrong_kv_in_the_store(fleet, fault, place):
    async with planting(fleet.prefill, when="computed", **fault):
        assert find_faults(fleet.url, "memory") == {("prefill-0", *place, "store")}


@pytest.mark.parametrize("tier", ["memory", "disk", "peer", "object"])
async def test_verify_command_locates_a_flipped_bit_in_kv_loaded_from_each_storage_tier(fleet, tier, run_seed):
    random = Random(f"{run_seed} {tier}")
    layer = f"model.layers.{random.randrange(2)}.self_attn.attn"
    rank = random.randrange(2)
    block = random.randrange(2)
    async with planting(fleet.prefill, f"drawn {run_seed} {tier}", layer, position=block, rank=rank, when="loaded"):
        assert find_faults(fleet.url, tier) == {("prefill-0", rank, layer, block, "store")}


async def test_continuous_audit_evicts_stored_kv_that_was_corrupted_before_it_was_checksummed(fleet):
    [prompt] = make_prompts("corrupt", 1, 100)
    async with planting(fleet.prefill, "foreign", position=1, rank=1, when="computed"):
        await fleet.prefill.complete(prompt, max_tokens=1)
    await wait_until_stored(fleet, prompt)
    async with audited(fleet, "wrong"):
        assert "kvferry_audit" not in str(await fleet.router.complete(prompt, max_tokens=2))
    *_, warning = [each["message"] for each in call(fleet.url, "GetCluster")["warnings"] if "audit" in each["message"]]
    assert f"prefill, rank 1, {LAYER}, block 1" in warning
    async with audited(fleet, "right"):
        assert await fleet.router.generate([prompt]) == expected_tokens(fleet.model, [prompt])


async def test_one_wrongly_computed_prompt_is_evicted_and_its_instance_stays(fleet):
    [prompt] = make_prompts("miscomputed", 1, 100)
    fault = planting(fleet.prefill, "weights", "model.layers.1.input_layernorm", is_once="yes")
    async with fault, audited(fleet, "wrong"):
        await fleet.router.complete(prompt, max_tokens=2)
    warnings = [each["message"] for each in call(fleet.url, "GetCluster")["warnings"]]
    assert any("not withdrawn: it was wrong on 1 independent prompt" in each for each in warnings), warnings
    assert not any("cache_feed" in each for each in warnings)
    async with audited(fleet, "right"):
        assert await fleet.router.generate([prompt]) == expected_tokens(fleet.model, [prompt])


@pytest.mark.skipif(not IS_OFFICIAL, reason="vLLM 0.32 does not repeat the handshake when it wakes")
async def test_audit_detects_a_weight_change_that_the_connector_has_missed(fleet, tmp_path):
    [prompt] = make_prompts("sleep", 1)
    instance = fleet.decode
    name = "model.layers.1.input_layernorm.weight"
    with edited_copy(fleet.model, changed := tmp_path / "changed") as tensors:
        tensors[name] = -tensors[name]

    async def write_while_waking(checkpoint):
        await instance.wait_until_free()
        await instance.post("/sleep?level=1")
        await instance.post("/wake_up?tags=weights")
        await instance.rpc("overwrite_parameter", file=str(checkpoint / "model.safetensors"), name=name)
        await instance.post("/wake_up?tags=kv_cache")
        await instance.reset_prefix_cache()

    await instance.rpc("overlook_writes_while_waking", is_overlooked="yes")
    await instance.generate([prompt])
    await wait_until_stored(fleet, prompt)
    await write_while_waking(changed)
    try:
        assert await instance.generate([prompt]) != expected_tokens(changed, [prompt])
        assert get_place(audit(fleet.url, ["decode"], prompt, skip_engine_cache=True)) == ("decode", 0, LAYER, 0, "store")
        assert find_faults(fleet.url, "peer") == {(name, 0, LAYER, 0, "store") for name in ("prefill-0", "decode-0")}
    finally:
        await write_while_waking(fleet.model)
        await instance.rpc("overlook_writes_while_waking")


def configure_beside_nixl(role, sidecar):
    config = read_nixl_recipe("", role)
    nixl, _ = connectors = config["kv_connector_extra_config"]["connectors"]
    nixl["kv_connector_extra_config"] = {"num_threads": 0}
    connectors[:] = minimal_config(sidecar) | {"kv_connector_module_path": "tests.vllm.support.plugins.unfixed_connector"}, nixl
    return config


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def beside_nixl(tmp_path_factory):
    """A Mamba hybrid, with kvferry listed before NIXL."""
    folder = tmp_path_factory.mktemp("nixl")
    with mock.patch.dict(os.environ, TUNED_UCX, VLLM_SSM_CONV_STATE_LAYOUT="DS", KVFERRY_TEST_UNFIX=f"{folder}/unfix"):
        model = tiny_hybrid(folder / "model")
        tiers = [f"--object-url={folder}/objects"]
        async with start_fleet(folder, model, configure_beside_nixl, CACHING_MAMBA, CACHING_MAMBA, tiers) as started:
            yield started


async def test_verify_command_passes_when_vllms_nixl_connector_does_the_handoffs(beside_nixl):
    check_passes(beside_nixl.url, (*CHECKS, "object"))
    assert not list_objects(beside_nixl)
    assert await beside_nixl.decode.read_metric("nixl_bytes_transferred_count")


async def test_verify_command_locates_a_zeroed_recurrent_state_handed_off_by_the_nixl_connector(beside_nixl):
    async with planting(beside_nixl.decode, "state", "model.layers.2.mixer"):
        assert find_faults(beside_nixl.url, "hand-off") == {("decode-0", 0, "model.layers.2.mixer", 0, "hand-off")}


async def test_verify_command_detects_a_recurrent_state_loaded_one_token_too_far_with_the_nixl_connector(beside_nixl):
    """NIXL shortens the prompt after kvferry's lookup. If kvferry misses that, it loads the state of a token too many."""
    (beside_nixl.folder / "unfix").touch()
    try:
        assert find_faults(beside_nixl.url, "memory") == {("prefill-0", 0, "model.layers.0.mixer", 1, "store")}
    finally:
        (beside_nixl.folder / "unfix").unlink()


async def test_verify_passes_with_the_readme_recipe_for_nixl(tmp_path, monkeypatch):
    for name, value in (TUNED_UCX | {"KVFERRY_ADMIN_KEY": ADMIN_KEY}).items():
        monkeypatch.setenv(name, value)
    model = tiny_llama(tmp_path / "model", head_dim=32)
    directory = f"127.0.0.1:{free_port()}"
    async with contextlib.AsyncExitStack() as stack:
        deployment = Deployment(tmp_path, stack)
        pair = [
            await start(deployment, name, model, read_nixl_recipe(directory, "kv_both"), EXTENSION)
            for name in ("first", "second")
        ]
        await ready([each.url for each in pair])
        flags = [f"--directory-listen={directory}", "--no-inference"]
        router = Server(await stack.enter_async_context(router_process([], [], extra=flags)))
        check_passes(await wait_for_stores(router), CHECKS)
        assert all([await each.read_metric("nixl_bytes_transferred_count") for each in pair])


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def speculating(tmp_path_factory):
    """Gated delta nets with draft tokens."""
    if IS_OFFICIAL:
        pytest.skip("needs vLLM's V1 model runner")
    folder = tmp_path_factory.mktemp("speculating")
    model = tiny_delta_net(folder / "model")
    flags = '--dtype=bfloat16 --speculative-config={"method":"ngram","num_speculative_tokens":2,"prompt_lookup_max":2}'
    flags += " --no-enable-prefix-caching"  # With drafts, vLLM copies cached states with a kernel that CPUs lack.
    async with start_fleet(folder, model, configure_staged, flags, flags) as started:
        yield started


async def test_verify_command_passes_on_a_hybrid_model_with_speculative_decoding(speculating):
    check_compared_exactly(check_passes(speculating.url, ("hand-off", "speed", "load")))


@pytest.mark.parametrize("state", [0, 1], ids=["convolution", "delta rule"])
async def test_audit_locates_a_corrupt_recurrent_state_under_speculative_decoding(speculating, state):
    layer = "model.layers.2.linear_attn"
    async with planting(speculating.decode, "state bit", layer, position=state):
        answer = audit(speculating.url, PAIR, make_prompts(state, 1, 40)[0])
    assert get_place(answer) == ("decode", 0, layer, 0, "hand-off")


def tiny_latent(directory):
    """vLLM supports no cached prefixes for MLA on CPUs, so this model's KV does not depend on attention's output."""
    with edited_copy(tiny_deepseek(directory.with_name("deepseek")), directory) as tensors:
        tensors["model.layers.0.self_attn.o_proj.weight"].zero_()
    return directory


OTHER_MODELS = {
    "windows": (partial(tiny_gemma3, window=97), GPU_PAGES, ""),
    "latent": (tiny_latent, "--attention-backend=CPU_MLA --block-size=16", ""),
    "experts": (tiny_moe, "", "-dp 2 --enable-expert-parallel"),
}


@pytest.mark.parametrize("name", OTHER_MODELS)
async def test_audit_works_on_other_model_architectures(tmp_path, monkeypatch, name):
    if name == "latent":  # The CPU's kernel cannot read a block-major cache.
        monkeypatch.setenv("VLLM_KV_CACHE_LAYOUT", "HND")
    make_model, flags, prefill_flags = OTHER_MODELS[name]
    tiers = {"object": f"--object-url={tmp_path}/objects"} if name == "windows" else {}
    async with start_fleet(
        tmp_path, make_model(tmp_path / "model"), configure_staged, f"{flags} {prefill_flags}", flags, tiers.values()
    ) as fleet:
        check_passes(fleet.url, (*CHECKS, *tiers))
        assert not list_objects(fleet)
        async with planting(fleet.decode, "foreign", position=1):
            assert get_place(audit(fleet.url, PAIR, make_prompts(name, 1, 70)[0])) == ("decode", 0, LAYER, 1, "hand-off")
