"""``kvferry demo``: send two requests through a local cluster and compare the tokens with those of a single engine."""

from __future__ import annotations

import asyncio
import json
import time
import urllib.error
import urllib.request
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from http.client import HTTPResponse
from typing import Any

from rich import box
from rich.console import Console
from rich.table import Table

from kvferry.cli.baseline import Prompt, start_baseline
from kvferry.cli.demo_vllm import VllmDemo
from kvferry.common.terminal import create_console, join_lines, styled
from kvferry.common.values import format_count
from kvferry.config import DemoConfig, Engine
from kvferry.errors import ConfigError, InternalError
from kvferry.launch.cluster import processes
from kvferry.launch.runner import RunningCluster, with_cluster
from kvferry.launch.status import EXIT_FAILED

_CHAT = [{"role": "user", "content": "Explain in two sentences why the sky is blue."}]
# About 1,000 tokens of SmolLM2: some 40 MB of KV in fp32, and a few seconds of prefill on one core.
_LONG_PROMPT = (
    "The harbour log, one line a day.\n"
    + "".join(
        f"Day {day}: ferry {day % 7 + 1} left the north quay with {day * 37 % 90 + 10} crates of letters and came back light.\n"
        for day in range(1, 34)
    )
    + "Day 34: ferry"
)


_REQUESTS: dict[str, tuple[str, dict[str, object]]] = {
    "chat": ("/v1/chat/completions", {"messages": _CHAT, "max_tokens": 60}),
    "long prompt": ("/v1/completions", {"prompt": _LONG_PROMPT, "max_tokens": 40}),
}


@dataclass(frozen=True, slots=True)
class _Completion:
    """A streamed response as the client saw it. Times are in seconds; the last three fields describe its hand-off, if known."""

    name: str
    max_tokens: int
    prompt_ids: tuple[int, ...]
    token_ids: tuple[int, ...]
    text: str
    ttft: float
    tpot: float
    kv_bytes: int | None
    path: str | None
    gbps: float | None


def run(config: DemoConfig) -> int:
    """Run the demo. Return 0 if both requests were disaggregated and gave the tokens of a single engine."""
    if config.engine is Engine.SGLANG:
        raise ConfigError(
            "the demo does not support SGLang", hint="Run `kvferry up --engine sglang --instances 2 --store-bytes auto`."
        )
    console = create_console(stderr=config.json)
    vllm = VllmDemo() if config.engine is Engine.VLLM else None
    baseline = "a single vLLM" if vllm else "transformers"

    async def demonstrate(running: RunningCluster) -> int:
        if vllm:
            rows = await _compare_with_vllm(running, console, vllm)
        else:
            rows = await _compare_with_transformers(running, console, config.dtype)
        if config.json:
            print(json.dumps({"rows": [{**asdict(completion), "equal": equal} for completion, equal in rows]}))
        else:
            _print_table(console, rows, baseline)
        return 0 if all(equal for _, equal in rows) else EXIT_FAILED

    return with_cluster(config, console, demonstrate, vllm.processes if vllm else processes)


async def _compare_with_vllm(running: RunningCluster, console: Console, vllm: VllmDemo) -> list[tuple[_Completion, bool]]:
    with console.status("waiting for the single vLLM"):
        await vllm.wait_for_baseline()
    completions = [await _send(running, console, name, vllm) for name in _REQUESTS]
    rows = []
    with console.status("running a single vLLM for comparison"):
        for completion in completions:
            expected = await asyncio.to_thread(_stream, completion.name, vllm.baseline_url, running.model)
            rows.append((completion, completion.token_ids == expected.token_ids))
    return rows


async def _compare_with_transformers(running: RunningCluster, console: Console, dtype: str) -> list[tuple[_Completion, bool]]:
    completions = []
    async with start_baseline(running.model_dir, dtype) as baseline:
        for name in _REQUESTS:
            completion = await _send(running, console, name, None)
            baseline.submit(Prompt(completion.prompt_ids, completion.max_tokens))
            completions.append(completion)
        with console.status("running transformers for comparison"):
            expected = await baseline.finish()
    return [(completion, completion.token_ids == tokens) for completion, tokens in zip(completions, expected, strict=True)]


async def _send(running: RunningCluster, console: Console, name: str, vllm: VllmDemo | None) -> _Completion:
    with console.status(f"sending the request: {name}"):
        completion = await asyncio.to_thread(_stream, name, running.url, running.model)
        if vllm:
            report = await vllm.take_handoff(running.directory)
            completion = replace(completion, kv_bytes=report.bytes, path=report.path.value, gbps=report.gigabytes_per_second)
    heading = styled(name, "bold") + styled(f" ({format_count(len(completion.prompt_ids), 'prompt token')})")
    console.print(join_lines(["", heading, *completion.text.strip().split("\n"), ""]))
    return completion


def _stream(name: str, base_url: str, model: str) -> _Completion:
    """Send the named demo request with streaming and greedy sampling, and collect its events."""
    route, fields = _REQUESTS[name]
    url = base_url + route
    body = {**fields, "model": model, "temperature": 0}
    extended = {**body, "stream": True, "stream_options": {"include_usage": True}, "return_token_ids": True}
    request = urllib.request.Request(url, json.dumps(extended).encode(), {"content-type": "application/json"})  # noqa: S310  # our own http URL
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    sent = time.monotonic()
    prompt_ids: list[int] = []
    token_ids: list[int] = []
    text = ""
    times: list[float] = []
    transfer: dict[str, Any] = {}
    with _open(opener, request, name) as response:
        for line in response:
            if not line.startswith(b"data: ") or line.strip() == b"data: [DONE]":
                continue
            event = json.loads(line[len(b"data: ") :])
            if "error" in event:
                raise InternalError(f"the cluster ended the request {name!r} with an error", why=event["error"]["message"])
            transfer = event.get("kvferry") or transfer
            prompt_ids = event.get("prompt_token_ids") or prompt_ids
            for choice in event["choices"]:
                prompt_ids = choice.get("prompt_token_ids") or prompt_ids
                text += choice.get("text") or choice.get("delta", {}).get("content") or ""
                if choice.get("token_ids"):
                    token_ids += choice["token_ids"]
                    times.append(time.monotonic())
    num_intervals = max(len(token_ids) - 1, 1)
    return _Completion(
        name=name,
        max_tokens=int(str(body["max_tokens"])),
        prompt_ids=tuple(prompt_ids),
        token_ids=tuple(token_ids),
        text=text,
        ttft=times[0] - sent,
        tpot=(times[-1] - times[0]) / num_intervals,
        kv_bytes=transfer.get("kv_bytes"),
        path=transfer.get("path"),
        gbps=transfer.get("gbps"),
    )


def _open(opener: urllib.request.OpenerDirector, request: urllib.request.Request, name: str) -> HTTPResponse:
    try:
        response: HTTPResponse = opener.open(request)
    except urllib.error.HTTPError as refused:
        with refused:
            why = json.loads(refused.read())["error"]["message"]
        error = ConfigError if refused.code < 500 else InternalError
        raise error(f"the cluster refused the request {name!r}", why=why) from refused
    return response


def _print_table(console: Console, rows: Sequence[tuple[_Completion, bool]], baseline: str) -> None:
    table = Table(
        title="prefilled in one process, decoded in another",
        caption=f"prompt, tokens: token counts; equal: same tokens as {baseline}",
        box=box.SIMPLE_HEAD,
        padding=(0, 1, 0, 0),
    )
    for heading in ("request", "prompt", "tokens", "TTFT", "TPOT", "KV moved", "path", "GB/s", "equal"):
        table.add_column(heading, justify="left" if heading == "request" else "right", no_wrap=True)
    for completion, equal in rows:
        table.add_row(
            completion.name,
            str(len(completion.prompt_ids)),
            str(len(completion.token_ids)),
            f"{completion.ttft:.2f} s",
            f"{completion.tpot * 1000:.0f} ms",
            "unknown" if completion.kv_bytes is None else f"{completion.kv_bytes / 1e6:.1f} MB",
            completion.path or "unknown",
            "unknown" if completion.gbps is None else f"{completion.gbps:.2f}",
            "yes" if equal else "NO",
        )
    console.print(table)
