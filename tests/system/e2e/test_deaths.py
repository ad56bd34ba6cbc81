"""kill -9 of any process in the middle of a stream: a well-formed end in time, no block lost, and service goes on."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import threading
import time
from collections.abc import Iterator
from typing import Any

import httpx
import pytest

from tests.support.tiny_models import tiny_llama
from tests.system.e2e.cluster_process import ClusterProcess, started, wait_until

pytestmark = pytest.mark.e2e

REQUEST_TIMEOUT = 60.0
PROMPT = [7, 3, 9, 1] * 100
TRIES = 5
PROCESSES = ("prefill-0-worker", "decode-0-worker", "prefill-0-daemon", "decode-0-daemon")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterProcess]:
    directory = tmp_path_factory.mktemp("deaths")
    model = tiny_llama(directory / "model", seed=5, max_position_embeddings=8192)
    arguments = (f"--request-timeout={REQUEST_TIMEOUT}", "--chunk-tokens=64", "--pool-bytes=64MiB")
    with started(model, directory / "run", *arguments) as running:
        yield running


@pytest.mark.parametrize("when", [pytest.param("prefill", marks=pytest.mark.extended), "decode"])
@pytest.mark.parametrize("victim", PROCESSES)
def test_stream_is_unchanged_when_a_process_is_killed(cluster: ClusterProcess, victim: str, when: str) -> None:
    cluster.wait_whole(2)
    pid = cluster.pid(victim)
    prompt = PROMPT * (15 if when == "prefill" else 1)
    events: list[dict[str, Any] | str] = []
    killed_after: list[int] = []

    def kill() -> None:
        killed_after.append(len(events))
        os.kill(pid, signal.SIGKILL)

    def kill_during_prefill() -> None:
        wait_until(lambda: bool(events) or _prefill_holds_blocks(cluster), REQUEST_TIMEOUT, "a prefill holds blocks")
        if not events:
            kill()

    for number in range(TRIES if when == "prefill" else 1):  # a prefill may be over before it is seen
        events.clear()
        begun = time.monotonic()
        killer = threading.Thread(target=kill_during_prefill)
        if when == "prefill":
            killer.start()
        # A namespace of its own, so that nothing is found stored and the prefill takes its time.
        tokens = 20 if when == "prefill" else 500
        for event in _stream(cluster, prompt, tokens, f"{victim}-{when}-{pid}-{number}"):
            events.append(event)
            if when == "decode" and len(events) == 3:
                kill()
        if when == "prefill":
            killer.join()
        took = time.monotonic() - begun
        assert took < REQUEST_TIMEOUT + 1, f"{took:.1f} s"
        _assert_well_formed(events)
        if when == "decode":
            assert _join_text(events) == _join_text(list(_stream(cluster, prompt, tokens, "undisturbed")))
        if killed_after:
            break
    assert killed_after == [0 if when == "prefill" else 3], "it died when it was to die"
    wait_until(lambda: _is_another(cluster, victim, pid), 60, "it is started again")
    cluster.wait_whole(2)
    cluster.wait_quiet(REQUEST_TIMEOUT / 2)
    answer = cluster.complete(prompt=PROMPT, max_tokens=8, temperature=0)
    assert answer.status_code == 200, answer.text
    assert answer.json()["usage"]["completion_tokens"] == 8


def _stream(cluster: ClusterProcess, prompt: list[int], max_tokens: int, namespace: str) -> Iterator[dict[str, Any] | str]:
    body = {
        "model": cluster.model,
        "prompt": prompt,
        "max_tokens": max_tokens,
        "temperature": 0,
        "ignore_eos": True,
        "stream": True,
    }
    headers = {"x-kvferry-namespace": namespace}
    with httpx.stream(
        "POST", f"{cluster.url}/v1/completions", json=body, headers=headers, timeout=REQUEST_TIMEOUT + 5, trust_env=False
    ) as response:
        if response.status_code != 200:
            response.read()
            yield response.json()
            yield "[DONE]"
            return
        for line in response.iter_lines():
            if line:
                assert line.startswith("data: "), line
                payload = line.removeprefix("data: ")
                yield payload if payload == "[DONE]" else json.loads(payload)


def _join_text(events: list[Any]) -> str:
    assert "error" not in events[-2]
    return "".join(event["choices"][0]["text"] for event in events[:-1])


def _assert_well_formed(events: list[dict[str, Any] | str]) -> None:
    """A whole answer, or an error in OpenAI's shape that says where and why; closed by [DONE] either way."""
    assert events[-1] == "[DONE]", events[-3:]
    last = next(event for event in reversed(events) if isinstance(event, dict) and (event.get("choices") or "error" in event))
    if "error" in last:
        assert set(last["error"]) >= {"message", "type", "param", "code"}
        assert "stage=" in last["error"]["message"]
    else:
        assert last["choices"][0]["finish_reason"] in ("stop", "length")


def _is_another(cluster: ClusterProcess, name: str, pid: int) -> bool:
    with contextlib.suppress(LookupError):  # nobody has started it yet
        return cluster.pid(name) != pid
    return False


def _prefill_holds_blocks(cluster: ClusterProcess) -> bool:
    return bool(cluster.read_health()["prefill-0"]["usage"])
