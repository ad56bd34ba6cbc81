"""A stream continues on another real vLLM only if that runs the same computation, or can adopt it."""

import asyncio
import contextlib
import json
import secrets
import shutil
from types import SimpleNamespace

import pytest
import pytest_asyncio

from tests.fakes.agent_streams import ANSWER, CHAT, FEW_LETTERS, MESSAGES, QUESTION, RESPONSES, TEXT, TOOLS, build_case
from tests.fakes.cluster import eventually
from tests.support.tiny_models import add_tool_calls, tiny_llama
from tests.vllm.support.api_servers import connecting_to_each_server, wait_for_servers
from tests.vllm.support.deployment import Deployment, Instance, start
from tests.vllm.support.fleet import edited_copy, make_adapter
from tests.vllm.support.installed import IS_OFFICIAL, PYTHON
from tests.vllm.support.moves import (
    count_computed,
    cut_after_first_output,
    list_computations,
    list_tokens,
    move,
    read_undisturbed,
    record,
    resume,
)
from tests.vllm.support.servers import get_pid, managed_config, ready

pytestmark = [
    pytest.mark.timeout(1800),
    pytest.mark.skipif(not PYTHON or not IS_OFFICIAL, reason="needs vLLM with its V2 model runner: run make test-vllm"),
    pytest.mark.asyncio(loop_scope="module"),
]

FLAGS = (
    *("--enable-auto-tool-choice", "--reasoning-parser=qwen3", "--enable-lora", "--max-lora-rank=8", "--max-cpu-loras=16"),
    "--worker-extension-cls=tests.vllm.support.plugins.trainer_extension.TrainerExtension",
    '--weight-transfer-config={"backend": "file"}',
)
OLD_FLAGS = ("--tool-call-parser=hermes", "--max-num-seqs=2")
NEW_FLAGS = ("--tool-call-parser=pythonic", "--max-model-len=256")
NEW_DEFAULTS = {"temperature": 0.3, "min_p": 0.2, "repetition_penalty": 1.5, "max_new_tokens": 200, "eos_token_id": [258, 64]}
LETTERS = build_case(TEXT, 16, **FEW_LETTERS)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def instances(tmp_path_factory):
    """Two instances with equal weights. The new one differs in its path, context length, defaults, template and tool parser."""
    folder = tmp_path_factory.mktemp("computation")
    model = add_tool_calls(tiny_llama(folder / "model", head_dim=32))
    trained = add_tool_calls(tiny_llama(folder / "trained", 1, head_dim=32))
    copied = shutil.copytree(model, folder / "copy")
    (copied / "generation_config.json").write_text(json.dumps({"do_sample": True, **NEW_DEFAULTS}))
    template = copied / "chat_template.jinja"
    template.write_text(f"{{% if dated %}}It is Monday.{{% endif %}}{template.read_text()}")
    async with contextlib.AsyncExitStack() as stack:
        deployment = Deployment(folder, stack)
        old = await start(deployment, "old", model, managed_config("kv_consumer"), *FLAGS, *OLD_FLAGS)
        new = await start(deployment, "new", copied, managed_config("kv_consumer"), *FLAGS, *NEW_FLAGS)
        await ready([old.url, new.url])
        await asyncio.gather(read_undisturbed(old, LETTERS), read_undisturbed(new, LETTERS))  # First requests are slow.
        yield SimpleNamespace(old=old, new=new, both=(old, new), model=model, copied=copied, trained=trained)


@pytest_asyncio.fixture(loop_scope="module")
async def pair(instances):
    """The instances, which must afterwards hold no KV and have logged no traceback."""
    sizes = [each.log.stat().st_size for each in instances.both]
    yield instances
    for instance, size in zip(instances.both, sizes, strict=True):
        await instance.wait_until_free()
        logged = instance.log.read_bytes()[size:].decode()
        assert "Traceback" not in logged, logged


@pytest_asyncio.fixture(loop_scope="module")
async def training(pair):
    """The instances, whose weights have a name and are restored afterwards."""
    for instance in pair.both:
        await instance.rpc("kvferry_set_weight_version", version="step-1")
    yield pair
    for instance, checkpoint in zip(pair.both, (pair.model, pair.copied), strict=True):
        await instance.post("/resume")
        await instance.reload(checkpoint, reset=False)


async def train(pair, instance, version=None):
    await instance.stream_weights(pair.trained, reset=False)
    if version:
        await instance.rpc("kvferry_set_weight_version", version=version)


@contextlib.asynccontextmanager
async def generating(instance, num_tokens):
    """Wait on exit until an instance has generated this many more tokens."""
    before = await instance.read_counter("generation_tokens")
    yield

    async def has_generated():
        return await instance.read_counter("generation_tokens") >= before + num_tokens

    await eventually(has_generated, "the request is running", 120)


async def test_stream_is_not_migrated_to_an_instance_with_newer_weights(training):
    expected = await read_undisturbed(training.old, LETTERS)
    await train(training, training.new, "step-2")
    assert await move(training.old, training.new, LETTERS) == ("stayed", expected)
    await train(training, training.old, "step-2")
    updated = await read_undisturbed(training.old, LETTERS)
    assert updated != expected
    async with training.new.counts(received=1):
        assert await move(training.old, training.new, LETTERS) == ("moved", updated)


async def test_stream_resumes_after_unversioned_weight_updates_only_if_the_tensors_are_equal(training):
    await train(training, training.old)
    whole = await record(training.old, LETTERS)
    assert await resume(training.new, LETTERS, cut_after_first_output(whole)) == "weights"
    await train(training, training.new)
    assert await resume(training.new, LETTERS, cut_after_first_output(whole)) == list_tokens(whole)


async def test_stream_begun_after_an_in_place_weight_edit_resumes_only_on_the_same_instance_with_the_same_weights(
    training, tmp_path
):
    with edited_copy(training.model, tmp_path / "edited") as tensors:
        tensors["model.norm.weight"] *= 2
    file = str(tmp_path / "edited/model.safetensors")
    for instance in training.both:
        await instance.rpc("overwrite_parameter", file=file, name="model.norm.weight")
    whole = await record(training.old, LETTERS)
    trail = cut_after_first_output(whole)
    assert await resume(training.new, LETTERS, trail) == "weights"
    assert await resume(training.old, LETTERS, trail) == list_tokens(whole)
    await training.old.rpc("overwrite_parameter", file=str(training.model / "model.safetensors"), name="model.norm.weight")
    assert await resume(training.old, LETTERS, trail) == "weights"


async def test_queued_resume_request_is_refused_if_the_weights_change_while_it_waits(training):
    trail = cut_after_first_output(await record(training.old, LETTERS))
    await training.new.post("/pause?mode=keep")
    resuming = asyncio.create_task(resume(training.new, LETTERS, trail))
    assert not (await asyncio.wait([resuming], timeout=1))[0]
    await train(training, training.new, "step-2")
    await training.new.post("/resume")
    assert await resuming == "weights"


async def test_weight_identity_survives_sleep_and_wake_up(pair):
    whole = await record(pair.old, LETTERS)
    await pair.new.post("/sleep?level=1")
    await pair.new.post("/wake_up")
    assert await resume(pair.new, LETTERS, cut_after_first_output(whole)) == list_tokens(whole)


@pytest.mark.parametrize("keeps_kv", [True, False])
async def test_resume_record_lists_both_weight_versions_if_the_weights_change_during_a_stream(training, keeps_kv):
    async with generating(training.old, 2):
        recording = asyncio.create_task(record(training.old, build_case(TEXT, 60, **FEW_LETTERS)))
    await training.old.post(f"/pause?mode=keep&clear_cache={not keeps_kv}")
    await train(training, training.old, "step-2")
    await training.old.post("/resume")
    first, second = list_computations(await recording)
    [current] = list_computations(await record(training.old, build_case(TEXT, 1)))
    assert first["weights"] != second["weights"] == current["weights"]
    assert second.get("has_stale_kv", False) == keeps_kv


@pytest.mark.parametrize("change", ["none", "replaced", "in place", "unloaded"])
async def test_stream_keeps_its_original_lora_weights_and_migrates_only_if_the_adapter_is_unchanged(pair, tmp_path, change):
    name = secrets.token_hex(4)
    case = build_case(TEXT, 10, model=name, **FEW_LETTERS)

    async def load(instance, seed, **fields):
        make_adapter(pair.model, path := tmp_path / secrets.token_hex(4), seed)
        await instance.post("/v1/load_lora_adapter", lora_name=name, lora_path=str(path), **fields)

    async def apply_change():
        if change == "in place":  # On its own instance, the request would continue with the new content.
            await load(pair.new, 1, load_inplace=True)
        for instance in pair.both:
            if change in ("replaced", "unloaded"):
                await instance.post("/v1/unload_lora_adapter", lora_name=name)
            if change == "replaced":
                await load(instance, 1)

    for instance in pair.both:
        await load(instance, 0)
    expected = await read_undisturbed(pair.old, case)
    outcome, actual = await move(pair.old, pair.new, case, num_events=1, meanwhile=apply_change)
    assert actual == expected
    assert outcome == ("moved" if change == "none" else "stayed")


async def test_stream_is_not_migrated_if_the_targets_context_is_too_short(pair):
    case = build_case(TEXT, 48, prompt=(QUESTION * 4)[:220], **FEW_LETTERS)
    outcome, actual = await move(pair.old, pair.new, case)
    assert actual["usage"][0]["completion_tokens"] == 48
    assert outcome == "stayed"


async def test_resuming_on_an_instance_with_a_longer_context_does_not_extend_the_response(pair):
    case = build_case(TEXT, 48, prompt=(QUESTION * 4)[:240], **FEW_LETTERS)
    expected = await read_undisturbed(pair.new, case)
    assert expected["usage"][0]["completion_tokens"] == 16
    assert await move(pair.new, pair.old, case, num_events=2) == ("moved", expected)


@pytest.mark.parametrize(
    "case",
    [
        build_case(CHAT, 16, temperature=None, seed=7, **ANSWER, **FEW_LETTERS),
        build_case(RESPONSES, 16, temperature=None, seed=7, **ANSWER, **FEW_LETTERS),
        build_case(TEXT, 12, logit_bias={64: 100}),
    ],
    ids=["chat", "responses", "stop token"],
)
async def test_resuming_instance_adopts_the_original_sampling_defaults(pair, case):
    expected = await read_undisturbed(pair.old, case)
    assert await read_undisturbed(pair.new, case) != expected
    assert await move(pair.old, pair.new, case, num_events=6) == ("moved", expected)


async def test_migrated_stream_keeps_its_prompt_even_if_the_new_instance_renders_the_chat_template_differently(pair):
    case = build_case(CHAT, 150, chat_template_kwargs={"dated": True}, **FEW_LETTERS)  # It must still run when it moves.
    expected = await read_undisturbed(pair.old, case)
    async with pair.new.counts(received=1):
        assert await move(pair.old, pair.new, case) == ("moved", expected)


@pytest.mark.parametrize("path", [CHAT, MESSAGES, RESPONSES])
async def test_different_tool_parser_prevents_resuming_only_for_requests_with_tools(pair, path):
    case = build_case(path, 8, tools=TOOLS[path])
    assert await resume(pair.new, case, cut_after_first_output(await record(pair.old, case))) == "tool parser"
    case = build_case(path, 8)
    whole = await record(pair.old, case)
    assert await resume(pair.new, case, cut_after_first_output(whole)) == list_tokens(whole)


@pytest.mark.parametrize("stream", [True, False])
@pytest.mark.parametrize("path", [TEXT, CHAT, MESSAGES, RESPONSES])
async def test_refusal_to_resume_a_stream_names_what_differs_between_the_instances(pair, path, stream):
    samples = {"n": 2, "temperature": 1, "logprobs": 1, "stream_options": None} if path in (TEXT, CHAT) else {}
    case = build_case(path, 8, **samples)
    trail = cut_after_first_output(await record(pair.old, case))
    [computation] = list_computations(trail)
    original = dict(computation)
    for difference, changes in (
        ("weights", {"weights": "other"}),
        ("adapter", {"adapter": "other"}),
        ("prompt", {"prompt": "other"}),
        ("context length", {"max_tokens": 2000}),
        ("sampling settings", {"sampling": {"temperature": "hot"}}),
        ("sampling settings", {"sampling": {"top_p": -1}}),
        ("sampling settings", {"sampling": {"all_stop_token_ids": [10**6]}}),
        ("sampling settings", {"sampling": {"of a later release": 1}}),
        ("tokenizer", {"settings": original["settings"] | {"tokenizer": "other"}}),
    ):
        computation.clear()
        computation.update(original | changes)
        assert await resume(pair.old, case, trail, stream=stream) == difference


async def test_stream_resumes_with_a_different_stream_interval(pair):
    whole = await record(pair.old, LETTERS)
    assert await resume(pair.new, LETTERS, whole[: len(whole) // 2], stream_interval=3) == list_tokens(whole)


async def test_clients_cannot_request_or_forge_the_schedulers_weights_report(pair):
    forged = {"kvferry_proof": json.dumps({"weights": "other", "difference": "weights"})}
    path, body = build_case(TEXT, 2, **FEW_LETTERS)
    forging = path, body | {"kv_transfer_params": forged, "vllm_xargs": forged}
    [expected] = list_computations(await record(pair.old, (path, body)))
    assert list_computations(await record(pair.old, forging)) == [expected]
    assert await read_undisturbed(pair.old, forging) == await read_undisturbed(pair.old, (path, body))


async def test_request_migrates_with_its_kv_from_an_instance_with_a_full_batch_and_a_queue(pair):
    case = build_case(TEXT, 190, **FEW_LETTERS)
    expected = await read_undisturbed(pair.old, case)
    others = []

    async def has_queue():
        return await pair.old.read_metric("num_requests_waiting") == 2

    async def fill_batch():
        others.extend(asyncio.create_task(pair.old.complete([1, 2], max_tokens=1000)) for _ in range(3))
        await eventually(has_queue, "requests wait", 60)

    num_computed = await count_computed(pair.new.url)
    try:
        async with pair.new.counts(received=1):
            assert await move(pair.old, pair.new, case, meanwhile=fill_batch) == ("moved", expected)
    finally:
        for task in others:
            task.cancel()
    assert await count_computed(pair.new.url) - num_computed <= 1


@pytest.mark.parametrize("flags", ["--data-parallel-size=2", "--tensor-parallel-size=2 --api-server-count=2"])
async def test_every_api_server_of_an_instance_checks_the_weights_before_resuming_a_stream(pair, tmp_path, flags):
    case = build_case(TEXT, 6, n=2, temperature=1, seed=3, **FEW_LETTERS)  # Data parallelism spreads the samples.
    whole = await record(pair.old, case)
    trail = cut_after_first_output(whole)
    async with contextlib.AsyncExitStack() as stack:
        target = await start(Deployment(tmp_path, stack), "parallel", pair.model, managed_config("kv_consumer"), *flags.split())
        target.pid = get_pid(target.url)
        await wait_for_servers(target, 2)
        servers = [Instance(http) for http in await stack.enter_async_context(connecting_to_each_server(target))]
        for tokens in await asyncio.gather(*(resume(server, case, trail) for server in servers)):
            assert sorted(tokens) == sorted(list_tokens(whole))  # The samples' events may interleave in any order.
        await servers[0].rpc("kvferry_set_weight_version", version="next")
        assert await asyncio.gather(*(resume(server, case, trail) for server in servers)) == ["weights", "weights"]
