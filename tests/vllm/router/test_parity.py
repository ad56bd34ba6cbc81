"""The router over a pair answers as one ``vllm serve`` without a connector does, on every route."""

import asyncio
import contextlib
import math
import os
import re
import signal
from types import SimpleNamespace

import anthropic
import httpx
import openai
import pytest
import pytest_asyncio

from kvferry.router.backends.proxy.refused_routes import index_by_path
from kvferry.router.backends.vllm.refused_routes import REFUSALS
from tests.fakes.vllm import router_process
from tests.support.daemons import processes
from tests.support.parity import Case
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.engines import POOL_BYTES
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.servers import fetched, get_pid, kvferry_of, ready, serving
from tests.vllm.support.verifying import verify_fleet

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
]

FLAGS = ("--enable-prompt-tokens-details", "--enable-scale-out", "--enable-tokenizer-info-endpoint", '--allowed-origins=["*"]')
STREAM = {"stream": True, "stream_options": {"include_usage": True}}
LARGE_IMAGE = {"type": "image_url", "image_url": {"url": "data:image/png;base64," + "A" * 10_000_000}}
# The router answers these itself, for the whole fleet.
NOT_PROXIED = {
    *("/health", "/metrics", "/load"),
    *("/v1/load_lora_adapter", "/v1/unload_lora_adapter", "/adapters", "/adapters/{adapter_name}"),
}
# Fields that vLLM checks against others, or that shape the prompt. The router's edits for the prefill instance could break them.
COMPLETION_FIELDS = {
    "truncated": {"truncate_prompt_tokens": 70, "truncation_side": "left"},
    "allowed": {"allowed_token_ids": [70, 71], "stop_token_ids": [72], "include_stop_str_in_output": True},
    "penalties": {"presence_penalty": 1, "frequency_penalty": 1, "repetition_penalty": 1.5, "bad_words": ["e"]},
    "grammar": {"structured_outputs": {"choice": ["yes", "no"]}},
    "interval": {"stream": True, "stream_interval": 3},
    "shown": {"return_token_ids": True, "return_tokens_as_token_ids": True, "return_prompt_text": True},
    "versions": {"return_weight_versions": True, "session_id": "mine", "user": "me", "vllm_xargs": {"a": 1}},
    "repetition": {"repetition_detection": {"max_pattern_size": 2, "min_count": 2}},
}


def build_corpus():
    """Return the cases by name. Each prompt starts with its case's name, so that it is not cached whatever the order."""
    cases = {}

    def add(name, path, fields=None, **options):
        text = f"{name}: " + "the quick brown fox jumps over the lazy dog. " * 4
        chat = {"messages": [{"role": "user", "content": text}], "max_tokens": 8}
        prompt = {
            "completions": {"prompt": text, "max_tokens": 8},
            "chat/completions": chat,
            "chat/completions/batch": chat | {"messages": [chat["messages"]] * 2},
            "messages": chat,
            "responses": {"input": text, "max_output_tokens": 8},
        }.get(path.removeprefix("/v1/").removesuffix("/render").removesuffix("/count_tokens"))
        body = {"model": "tiny", **({**prompt, "temperature": 0} if prompt else {}), **(fields or {})}
        cases[name] = Case(path, body, **options)

    for path in ("/v1/completions", "/v1/chat/completions", "/v1/messages", "/v1/responses"):
        add(path, path)
        add(f"stream {path}", path, STREAM if "completions" in path else {"stream": True})
        add(f"unknown field {path}", path, {"a_future_field": {"nested": [1, None]}})
        add(f"surrogate {path}", path, {"a_future_field": "\ud83d"})
        add(f"invalid {path}", path, {"temperature": -1}, status=400, handoffs=0)
        add(f"no model {path}", path, {"model": "other"}, status=404, handoffs=0)
        add(f"render {path}", f"{path}/render", handoffs=0)
    for path in ("/v1/completions", "/v1/chat/completions"):
        logprobs = {"logprobs": 2} if path == "/v1/completions" else {"logprobs": True, "top_logprobs": 2}
        add(f"ID in the body {path}", path, {"request_id": "my-id"})
        add(f"ID in both {path}", path, {"request_id": "my-id"}, headers={"x-request-id": "my own header"})
        add(f"-Infinity {path}", path, {"logit_bias": {"5": -math.inf}})
        add(f"logprobs {path}", path, logprobs | {"return_token_ids": True})
        add(f"streamed logprobs {path}", path, logprobs | {"stream": True}, ignored=("text_offset",))
        add(
            f"continuous usage {path}",
            path,
            {"stream": True, "stream_options": {"include_usage": True, "continuous_usage_stats": True}},
        )
        add(f"minimum {path}", path, {"min_tokens": 4, "stop": ["e"]})
        add(f"prompt logprobs {path}", path, {"prompt_logprobs": 1}, handoffs=0)
        add(f"salt {path}", path, {"cache_salt": "pepper"})
        add(f"origin {path}", path, headers={"origin": "https://chat.example"})
        add(f"derender {path}", f"{path}/derender", status=400, handoffs=0)
        for name, fields in COMPLETION_FIELDS.items():
            add(f"field {name} {path}", path, fields)
    add("field cut to fit", "/v1/completions", {"prompt": "0123456789" * 120, "truncate_prompt_tokens": -1})
    add("field truncation", "/v1/responses", {"input": "abcdefghij" * 120, "truncation": "auto"})
    add("invocation", "/invocations", {"prompt": "invocation " * 9, "max_tokens": 8, "temperature": 0})
    add("n", "/v1/completions", {"n": 2, "temperature": 1, "top_k": 1}, ignored=("prompt_tokens_details",))
    add("echo", "/v1/completions", {"echo": True})
    add("too long", "/v1/completions", {"prompt": "x" * 2000}, status=400, handoffs=0)
    add("surrogate in the prompt", "/v1/completions", {"prompt": "a\ud83d"}, status=None, handoffs=0)
    add("large body", "/v1/chat/completions", {"a_future_field": LARGE_IMAGE})
    add("large image", "/v1/chat/completions", {"messages": [{"role": "user", "content": [LARGE_IMAGE]}]}, status=400, handoffs=0)
    add("response ID", "/v1/responses", {"request_id": "resp_mine"})
    add("batch", "/v1/chat/completions/batch", handoffs=0, ignored=("prompt_tokens_details",))
    add("count", "/v1/messages/count_tokens", handoffs=0)
    for number, fields in enumerate(({}, STREAM)):
        tokens = {"token_ids": [number, *range(100)], "sampling_params": {"max_tokens": 8, "temperature": 0}}
        add(f"tokens {number}", "/inference/v1/generate", tokens | fields)
    add("tokenize", "/tokenize", {"prompt": "abc"}, handoffs=0)
    add("detokenize", "/detokenize", {"tokens": [70, 71]}, handoffs=0)
    add("scoring", "/generative_scoring", {"query": "a", "items": ["b"], "label_token_ids": [1, 2]}, handoffs=0)
    # These need other kinds of models or a newer vLLM. The refusals must be vLLM's own.
    for path in (
        "/v1/systemone",
        "/v1/decisions",
        "/v1/embeddings",
        "/v2/embed",
        "/pooling",
        "/classify",
        "/v1/score",
        "/rerank",
    ):
        add(path, path, status=None, handoffs=0)
    for path in ("/v1/models", "/version", "/tokenizer_info", "/health_generate", "/v1/responses/resp_unknown"):
        cases[path] = Case(path, status=None, handoffs=0, method="GET")
    cases["abort"] = Case("/inference/v1/abort_requests", {"request_ids": ["unknown"]}, status=None, handoffs=0)
    cases["ping"] = Case("/ping", handoffs=0)
    cases["query"] = Case("/health_generate?timeout_s=-1", status=None, handoffs=0, method="GET")
    cases["fingerprint"] = Case("/inference/v1/render_fingerprint", status=None, handoffs=0, method="GET")
    cases["cancel"] = Case("/v1/responses/resp_unknown/cancel", status=404, handoffs=0)
    return cases


CORPUS = build_corpus()


@pytest_asyncio.fixture(loop_scope="module", scope="module")
async def fleet(tmp_path_factory):
    folder = tmp_path_factory.mktemp("parity")
    model = tiny_llama(folder / "model", head_dim=32)
    async with processes(folder, pool_bytes=POOL_BYTES) as daemons, contextlib.AsyncExitStack() as stack:
        starts = {
            "plain": serving(model, folder / "plain.serve.log", None, *FLAGS),
            "prefill": serving(model, folder / "prefill.serve.log", kvferry_of(daemons.source), *FLAGS),
            "decode": serving(model, folder / "decode.serve.log", kvferry_of(daemons.target), *FLAGS),
        }
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("VLLM_ENABLE_RESPONSES_API_STORE", "1")
            urls = {name: await stack.enter_async_context(start) for name, start in starts.items()}
        await ready(list(urls.values()))
        await verify_fleet([urls["prefill"]], [urls["decode"]])
        http = await stack.enter_async_context(router_process([urls["prefill"]], [urls["decode"]], extra=["--allowed-origins=*"]))
        yield SimpleNamespace(**urls, router=str(http.base_url).rstrip("/"), http=http, folder=folder)


@contextlib.asynccontextmanager
async def expect_handoffs(fleet, count):
    before = await fetched(fleet.decode, "kvferry_received_prompts")
    yield
    assert await fetched(fleet.decode, "kvferry_received_prompts") - before == count


@pytest.mark.parametrize("name", CORPUS)
async def test_router_responses_equal_those_of_a_standalone_vllm_server(fleet, name):
    async with expect_handoffs(fleet, CORPUS[name].handoffs):
        await asyncio.to_thread(CORPUS[name].compare, fleet.plain, fleet.router)


@pytest.mark.healthy_fleet
async def test_parity_requests_cover_every_http_route_of_vllm(fleet):
    async with httpx.AsyncClient(trust_env=False) as http:
        paths = (await http.get(f"{fleet.plain}/openapi.json", timeout=120)).json()["paths"]
    covered = {case.path.replace("resp_unknown", "{response_id}") for case in CORPUS.values()}
    assert paths.keys() - NOT_PROXIED - index_by_path(REFUSALS).keys() <= covered


@pytest.mark.parametrize("path", ["/v1/chat/completions", "/v1/messages", "/v1/responses"])
@pytest.mark.parametrize("stream", [False, True])
async def test_token_usage_is_reported_and_counted_with_a_cold_and_a_warm_cache(fleet, path, stream):
    async def count_tokens():
        lines = (await fleet.http.get("/metrics")).text.splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith("kvferry_tokens_total"))

    body = CORPUS[f"stream {path}" if stream else path].body
    case = Case(path, body | {"cache_salt": f"warm-{stream}"})
    before = await count_tokens()
    async with expect_handoffs(fleet, 2):
        for _ in range(2):
            response = await asyncio.to_thread(case.compare, fleet.plain, fleet.router)
    assert re.search(r'"(cached_tokens|cache_read_input_tokens)":[12]\d\d', response.text)
    assert await count_tokens() - before > 2 * 192


async def test_stored_response_is_visible_only_to_its_tenant(fleet):
    owner = {"x-kvferry-namespace": "acme"}
    async with expect_handoffs(fleet, 1):
        created = (await fleet.http.post("/v1/responses", json=CORPUS["/v1/responses"].body, headers=owner)).json()
    path = f"/v1/responses/{created['id']}"
    follow_up = {"input": "go", "max_output_tokens": 2, "previous_response_id": created["id"]}
    for other in ({"x-kvferry-namespace": "rival"}, {}):
        assert (await fleet.http.get(path, headers=other)).status_code == 404
        assert (await fleet.http.post(f"{path}/cancel", headers=other)).status_code == 404
        assert (await fleet.http.post("/v1/responses", json=follow_up, headers=other)).status_code == 404
        overwriting = {"input": "other", "max_output_tokens": 2, "request_id": created["id"]}
        assert (await fleet.http.post("/v1/responses", json=overwriting, headers=other)).status_code == 400
    assert (await fleet.http.get(path, headers=owner)).json()["output"] == created["output"]
    assert (await fleet.http.post("/v1/responses", json=follow_up, headers=owner)).status_code == 200


async def test_encoder_transfer_params_do_not_reach_the_engines(fleet):
    body = {"prompt": "the fox", "max_tokens": 2, "ec_transfer_params": {"item": {"peer_host": "127.0.0.1", "peer_port": 0}}}
    for url, status in ((fleet.plain, 200), (fleet.router, 400)):
        assert (await asyncio.to_thread(Case("/v1/completions", body).send, url)).status_code == status
    warned = [name for name in ("plain", "prefill", "decode") if "Got ec_tr" in (fleet.folder / f"{name}.serve.log").read_text()]
    assert warned == ["plain"]


@pytest.mark.parametrize("api", ["messages", "responses"])
async def test_sdk_raises_when_decode_freezes_in_a_stream(fleet, api):
    async with router_process([fleet.prefill], [fleet.decode], extra=["--idle-timeout=8"]) as http:
        options = {"api_key": "none", "max_retries": 0}
        common = {"model": "tiny", "stream": True, "extra_body": {"temperature": 0}}
        if api == "messages":
            client = anthropic.AsyncAnthropic(base_url=str(http.base_url), **options)
            stream = await client.messages.create(messages=[{"role": "user", "content": "Count."}], max_tokens=900, **common)
        else:
            client = openai.AsyncOpenAI(base_url=str(http.base_url.join("/v1")), **options)
            stream = await client.responses.create(input="Count.", max_output_tokens=900, **common)
        os.kill(get_pid(fleet.decode), signal.SIGSTOP)
        try:
            async with client:
                with pytest.raises((anthropic.APIStatusError, openai.APIError), match="timed out"):
                    _ = [event async for event in stream]
        finally:
            os.kill(get_pid(fleet.decode), signal.SIGCONT)
    await ready([fleet.decode, fleet.router])
