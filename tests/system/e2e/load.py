"""Many clients at once who know what their answer must be, and by when they must have one."""

from __future__ import annotations

import asyncio
import json
import random
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import httpx
import torch
from transformers import AutoModelForCausalLM

from tests.support.tiny_models import EOS
from tests.system.e2e.cluster_process import ClusterProcess

# At, below and above the edges of blocks (16, 32) and chunks (64).
_LENGTHS = (1, 2, 15, 16, 17, 31, 32, 33, 48, 63, 64, 65, 96, 100, 128, 160, 200)
_MOST_ANSWER_TOKENS = (1, 2, 3, 8, 17, 40, 60)
LONGEST_ASK = max(_LENGTHS) + max(_MOST_ANSWER_TOKENS)
"""Tokens of the longest prompt and its answer."""

# A request may get these without a defect of ours: no room, nobody there, no time; never an internal error.
_HONEST = {429, 503, 504}
_BROKEN_OFF = {"peer_unavailable", "deadline_exceeded", "stale_grant", "cancelled", "out_of_blocks"}
# Who was refused comes back a little later.
_PAUSE_SECONDS = 0.3
# A router that was killed serves again after this, on a machine that is busy.
_ROUTER_BACK_SECONDS = 30.0
# vLLM's API server has exited this long after its engine was killed.
_VLLM_EXIT_SECONDS = 15.0


@dataclass(frozen=True, slots=True)
class Ask:
    """A prompt, how many tokens are asked for, and what transformers generates."""

    prompt: list[int]
    max_tokens: int
    answer: list[int]


@dataclass(frozen=True, slots=True)
class Load:
    """``clients`` that each ask one after the other, three of four as a stream. ``deadline``: the router's, in seconds."""

    asks: list[Ask]
    clients: int
    deadline: float
    seed: str


@dataclass(slots=True)
class Tally:
    """How requests ended, what should not have happened, and by how much the slowest missed its deadline (if above 0).

    ``router_killed`` and ``vllm_killed`` are the monotonic times of the last such kill, which excuses some errors. ``has_faults``
    says that engines are killed at random.
    """

    ends: Counter[str] = field(default_factory=Counter)
    wrong: list[str] = field(default_factory=list)
    lateness: float = float("-inf")
    router_killed: float = float("-inf")
    vllm_killed: float = float("-inf")
    has_faults: bool = False

    def check(self, condition: bool, what: str) -> None:
        if not condition:
            self.wrong.append(what)


async def put_under_load(cluster: ClusterProcess, load: Load, seconds: float, tally: Tally | None = None) -> Tally:
    """Ask for ``seconds``; the last answers come after that. All is told in ``tally``, at once, and at the end returned."""
    tally = tally or Tally()
    model = cluster.model
    end = time.monotonic() + seconds
    async with httpx.AsyncClient(timeout=load.deadline + 10, trust_env=False, base_url=cluster.url) as http:

        async def client(number: int) -> None:
            rng = random.Random(f"{load.seed} {number}")
            while time.monotonic() < end:
                begun = time.monotonic()
                served = await _ask(http, model, rng, load.asks, tally, stream=number % 4 != 3)
                took = time.monotonic() - begun
                tally.lateness = max(tally.lateness, took - load.deadline)
                tally.check(took < load.deadline + 1, f"a client waited {took:.1f} s of {load.deadline:g}")
                if not served:
                    await asyncio.sleep(_PAUSE_SECONDS)

        await asyncio.gather(*(client(number) for number in range(load.clients)))
    return tally


def make_asks(model_dir: Path, rng: random.Random, count: int) -> list[Ask]:
    """Prompts around the edges of blocks and chunks, half of them with a prefix of another."""
    prompts: list[list[int]] = []
    for number in range(count):
        length = _LENGTHS[number % len(_LENGTHS)]
        shared = rng.choice(prompts) if prompts and rng.random() < 0.5 else []
        prompts.append((shared + [rng.randrange(256) for _ in range(length)])[:length])
    model = load_model(model_dir)
    asks = []
    for prompt in prompts:
        max_tokens = rng.choice(_MOST_ANSWER_TOKENS)
        asks.append(Ask(prompt, max_tokens, _generate(model, prompt, max_tokens)))
    return asks


def load_model(model_dir: Path) -> Any:
    """The undivided model, in this process."""
    torch.set_num_threads(1)
    model: Any = AutoModelForCausalLM.from_pretrained(model_dir, dtype=torch.float32)
    return model.eval()


async def _ask(http: httpx.AsyncClient, model: str, rng: random.Random, asks: list[Ask], tally: Tally, *, stream: bool) -> bool:
    """One request to its end; whether it was served."""
    ask = rng.choice(asks)
    leaves_after = rng.choice([0.0, 0.02, 0.1, 0.5]) if rng.random() < 0.15 else None
    body = {
        "model": model,
        "prompt": ask.prompt,
        "max_tokens": ask.max_tokens,
        "temperature": 0,
        "return_token_ids": True,
        "stream": stream,
    }
    # One namespace in three is new: there nothing is found stored, and all pages must travel.
    headers = {"x-kvferry-namespace": rng.choice(["one", "other", f"new-{rng.random()}"])}
    begun = time.monotonic()
    try:
        response = await asyncio.wait_for(http.post("/v1/completions", json=body, headers=headers), leaves_after)
    except TimeoutError:
        tally.ends["left"] += 1
        return True
    except httpx.HTTPError as failure:
        excused = begun < tally.router_killed + _ROUTER_BACK_SECONDS and not isinstance(failure, httpx.TimeoutException)
        tally.ends["router killed"] += excused
        tally.check(excused, f"no answer: {failure!r}")
        return False
    if "EngineCore encountered an issue" in response.text:
        tally.ends["engine killed"] += 1
        tally.check(begun < tally.vllm_killed + _VLLM_EXIT_SECONDS, f"an engine crashed: {response.text[-300:]}")
        return False
    # A router cannot tell a request that has crashed two engines from one that happened to be there when they were killed.
    if tally.has_faults and "may have crashed two engines" in response.text:
        tally.ends["suspected"] += 1
        return False
    if response.status_code != 200:
        tally.ends[str(response.status_code)] += 1
        tally.check(response.status_code in _HONEST, response.text)
        tally.check("stage=" in response.json()["error"]["message"], f"an error names no stage: {response.text}")
        tally.check(response.status_code != 429 or int(response.headers["retry-after"]) >= 1, "429 names no time")
        return False
    got, error = _tokens(response) if stream else (response.json()["choices"][0]["token_ids"], None)
    if error is None:
        tally.ends["whole"] += 1
        tally.check(got == ask.answer, f"{len(ask.prompt)} tokens: {got} is not {ask.answer}")
    else:
        tally.ends[error["code"]] += 1
        tally.check(error["code"] in _BROKEN_OFF and "stage=" in error["message"], f"a stream ended with {error}")
        tally.check(got == ask.answer[: len(got)], f"{len(ask.prompt)} tokens, broken off: {got} does not begin {ask.answer}")
    return True


def _tokens(response: httpx.Response) -> tuple[list[int], dict[str, str] | None]:
    """Token ids of a whole event stream, and the error that ended it."""
    events = [line.removeprefix("data: ") for line in response.text.split("\n") if line]  # Text may contain U+0085.
    assert events[-1] == "[DONE]", events[-3:]
    parts: list[dict[str, Any]] = [json.loads(event) for event in events[:-1]]
    errors = [part["error"] for part in parts if "error" in part]
    ids = [token for part in parts for choice in part.get("choices", ()) for token in choice.get("token_ids") or ()]
    return ids, errors[0] if errors else None


def _generate(model: Any, prompt: list[int], max_tokens: int) -> list[int]:
    ids = torch.tensor([prompt])
    with torch.inference_mode():
        whole = model.generate(
            ids,
            attention_mask=torch.ones_like(ids),
            max_new_tokens=max_tokens,
            do_sample=False,
            eos_token_id=EOS,
            pad_token_id=EOS,
        )
    answer: list[int] = whole[0, len(prompt) :].tolist()
    return answer
