"""Replays the requests of llm-d's routing sidecar and of production-stack's router against the engines of docker/stacks.

The sequences follow the sources of llm-d-router 0.10 (``nixlv2``) and production-stack 0.1.12.
"""

import contextlib
import json
import random
import string
import uuid
from pathlib import Path

import httpx
import pytest
import pytest_asyncio
import yaml

from tests.support.tiny_models import tiny_llama
from tests.vllm.support.deployment import Deployment, Instance
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.servers import ready, serving
from tests.vllm.support.verifying import verify_fleet

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900), pytest.mark.asyncio(loop_scope="module")]

STACKS = Path(__file__).parents[3] / "docker/stacks"
COMPLETIONS = "/v1/completions"
CHAT = "/v1/chat/completions"
RESPONSES = "/v1/responses"
MESSAGES = "/v1/messages"
GENERATE = "/inference/v1/generate"
STREAM = {"stream": True, "stream_options": {"include_usage": True}}
NUM_TOKENS = 12
PREFILL_PARAMS = {"do_remote_decode": True, "do_remote_prefill": False} | dict.fromkeys(
    ("remote_engine_id", "remote_block_ids", "remote_host", "remote_port")
)


def read_flags():
    """Return the flags of the prefill and the decode engine in production-stack's values."""
    engines = yaml.safe_load((STACKS / "production-stack.yaml").read_text())["servingEngineSpec"]["modelSpec"]
    return [flag for engine in engines for flag in engine["vllmConfig"]["extraArgs"]]


@pytest_asyncio.fixture(loop_scope="module", scope="module")
async def pair(tmp_path_factory):
    if not PYTHON:
        pytest.skip("needs vLLM: run make test-vllm")
    folder = tmp_path_factory.mktemp("proxies")
    model = tiny_llama(folder / "tiny", head_dim=32)
    nixl = {"kv_connector": "NixlConnector", "kv_role": "kv_both"}  # llm-d's own flag, which ours follows
    async with contextlib.AsyncExitStack() as stack:
        deployment = Deployment(folder, stack)
        instances = []
        for name, flag in zip(("prefill", "decode"), read_flags(), strict=True):
            local = flag.replace("kv-directory:7000", deployment.target).replace("4GiB", "16MiB")
            log = folder / f"{name}.log"
            metrics = tmp_path_factory.mktemp(name)
            within = "env", f"PROMETHEUS_MULTIPROC_DIR={metrics}"  # as in production-stack's chart
            url = await stack.enter_async_context(serving(model, log, nixl, local, "--enable-scale-out", within=within))
            http = httpx.AsyncClient(base_url=url, timeout=120, trust_env=False, limits=httpx.Limits(max_keepalive_connections=0))
            instances.append(Instance(await stack.enter_async_context(http), log))
        await ready([instance.url for instance in instances])
        await verify_fleet([instances[0].url], [instances[1].url], directory=deployment.target)
        await deployment.start_router(instances[1])  # It carries none of the tests' requests.
        yield instances


def make_request(path, seed, /, **fields):
    """Return a greedy request whose prompt spans several blocks."""
    text = "".join(random.Random(seed).choices(string.ascii_letters, k=100))
    messages = [{"role": "user", "content": text}]
    limit = {"max_tokens": NUM_TOKENS}
    if path == GENERATE:
        return {"model": "tiny", "token_ids": list(text.encode()), "sampling_params": {"temperature": 0, **limit, **fields}}
    bodies = {
        COMPLETIONS: {"prompt": text, "return_token_ids": True, **limit},
        CHAT: {"messages": messages, "return_token_ids": True, "max_completion_tokens": NUM_TOKENS},
        RESPONSES: {"input": text, "max_output_tokens": NUM_TOKENS},
        MESSAGES: {"messages": messages, **limit},
    }
    return {"model": "tiny", "temperature": 0, **bodies[path], **fields}


def read_output(path, response):
    """Return the token IDs of each choice, or the text for an API that has no token IDs."""
    if path == RESPONSES:
        return [part["text"] for item in response.json()["output"] for part in item["content"]]
    if path == MESSAGES:
        return [part["text"] for part in response.json()["content"]]
    events = [json.loads(line.removeprefix("data: ")) for line in response.text.splitlines() if line.startswith("data: {")]
    choices = {}
    for choice in (choice for event in events or [response.json()] for choice in event["choices"]):
        choices.setdefault(choice["index"], []).extend(choice.get("token_ids") or [])
    return [tokens for _, tokens in sorted(choices.items())]


def without(body, *names):
    return {name: value for name, value in body.items() if name not in names}


async def send_as_llm_d(prefill, decode, path, body):
    """Set every token limit of the API to 1, and copy the prefill response's ``kv_transfer_params`` even if they are null."""
    headers = {"x-request-id": str(uuid.uuid1())}
    first = without(body, "stream_options") | {"stream": False, "kv_transfer_params": PREFILL_PARAMS}
    if path == GENERATE:
        first["sampling_params"] = body["sampling_params"] | {"max_tokens": 1, "min_tokens": 1}
    elif path == RESPONSES:
        first["max_output_tokens"] = 1
    else:
        first |= {"max_tokens": 1, "max_completion_tokens": 1, "min_tokens": 1}
    params = (await prefill.post(path, headers, **first)).json().get("kv_transfer_params")
    return await decode.http.post(path, headers=headers, json=body | {"kv_transfer_params": params})


async def send_as_orchestrated(prefill, decode, path, body):
    """production-stack's ``disaggregated_prefill_orchestrated`` knows two token limits, and overwrites ``remote_host``."""
    headers = {"x-request-id": str(uuid.uuid4())}
    first = without(body, "stream_options") | {"stream": False, "max_tokens": 1, "kv_transfer_params": PREFILL_PARAMS}
    first |= {"max_completion_tokens": 1} if "max_completion_tokens" in body else {}
    if params := (await prefill.post(path, headers, **first)).json().get("kv_transfer_params"):
        body = body | {"kv_transfer_params": params | {"remote_host": prefill.http.base_url.host}}
    return await decode.http.post(path, headers=headers, json=body)


async def send_as_unorchestrated(prefill, decode, path, body):
    """production-stack's ``disaggregated_prefill`` discards the prefill response."""
    headers = {"x-request-id": str(uuid.uuid4())}
    first = without(body, "stream_options", "max_completion_tokens", "min_tokens") | {"stream": False, "max_tokens": 1}
    await prefill.post(path, headers, **first)
    return await decode.http.post(path, headers=headers, json=body)


async def check(pair, send, path, body, **counts):
    """Assert the decode counters, that the output is that of one vLLM without cached KV, and that no block stays held."""
    prefill, decode = pair
    async with decode.counts(**counts):
        response = await send(prefill, decode, path, body)
    assert response.is_success, response.text
    expected = read_output(path, await prefill.post(path, **body, cache_salt=uuid.uuid4().hex))
    assert expected
    assert all(expected)
    assert read_output(path, response) == expected
    await prefill.wait_until_free()


async def test_llm_d_and_production_stack_examples_give_vllm_the_same_flags():
    patches = yaml.safe_load((STACKS / "llm-d/kustomization.yaml").read_text())["patches"]
    steps = [step for patch in patches for step in yaml.safe_load(patch["patch"])]
    flags = [step["value"] for step in steps if step["path"].endswith("/args/-")]
    variables = [step["value"]["name"] for step in steps if step["path"].endswith("/env/-")]
    assert flags == 2 * read_flags()  # for a DisaggregatedSet, and for Deployments
    assert variables == 4 * ["KVFERRY_TOKEN"]


@pytest.mark.parametrize("send", [send_as_llm_d, send_as_orchestrated])
@pytest.mark.parametrize(
    ("path", "fields"), [(COMPLETIONS, {}), (COMPLETIONS, STREAM), (CHAT, {}), (CHAT, STREAM), (MESSAGES, {})]
)
async def test_kv_is_handed_off_for_requests_in_the_format_of_third_party_proxies(pair, request, send, path, fields):
    await check(pair, send, path, make_request(path, request.node.name, **fields), received=1, lost=0)


@pytest.mark.parametrize(("path", "fields"), [(RESPONSES, {}), (GENERATE, {}), (CHAT, {"min_tokens": NUM_TOKENS})])
async def test_kv_is_handed_off_when_llm_d_overrides_max_output_tokens_sampling_params_or_min_tokens(pair, request, path, fields):
    await check(pair, send_as_llm_d, path, make_request(path, request.node.name, **fields), received=1, lost=0)


@pytest.mark.parametrize(("send", "path"), [(send_as_orchestrated, RESPONSES), (send_as_unorchestrated, CHAT)])
@pytest.mark.healthy_fleet
async def test_decode_instance_recomputes_the_prompt_if_the_production_stack_proxy_sets_up_no_handoff(pair, request, send, path):
    await check(pair, send, path, make_request(path, request.node.name), received=0, lost=0)


async def test_a_rejected_decode_request_releases_the_prefill_instance(pair):
    """The limit that makes the request invalid is one that the prefill instance never sees."""
    response = await send_as_llm_d(*pair, COMPLETIONS, make_request(COMPLETIONS, "rejected", max_tokens=10**6))
    assert response.status_code == 400
    await pair[0].wait_until_free()


@pytest.mark.parametrize("path", [COMPLETIONS, CHAT])
async def test_all_samples_of_a_prompt_share_one_handoff(pair, path):
    body = make_request(path, f"samples {path}", n=4, temperature=1, seed=1)
    hits = await pair[1].read_counter("prefix_cache_hits")
    await check(pair, send_as_llm_d, path, body, received=1, lost=0)
    assert await pair[1].read_counter("prefix_cache_hits") - hits >= 3 * 96  # The others find the prompt's whole blocks.


async def test_vllm_metrics_endpoint_exposes_no_sidecar_metrics(pair):
    assert "\nkvferry_" not in (await pair[0].http.get("/metrics")).text
