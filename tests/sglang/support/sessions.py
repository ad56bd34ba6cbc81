"""Plays concurrent agent sessions against a router or a server, and records what each turn hit and waited for.

The assistant's messages are scripted, so every setup gets the same prompts. The tiny models have one token per byte.
"""

import asyncio
import string
from dataclasses import dataclass
from random import Random
from statistics import mean

import aiohttp

from kvferry.bench.load import send_request

_TIMEOUT = aiohttp.ClientTimeout(300)


@dataclass(frozen=True)
class Workload:
    """Sessions that start at once. Lengths are in tokens, and a pair is a range from which each turn draws.

    Attributes:
        num_fork_turns: If not 0, each session also starts a branch with this many turns.
    """

    num_sessions: int
    system_tokens: int
    task_tokens: int
    num_turns: int
    result_tokens: tuple[int, int]
    output_tokens: tuple[int, int]
    max_pause_seconds: float = 0.0
    num_fork_turns: int = 0


GROWING = Workload(20, 0, 150, 5, (170, 170), (4, 4))
"""Prompts that grow from about 400 to 1,200 tokens. Together they are ten times the host pool of ``SMALL_HOST_POOL``."""
SMALL_HOST_POOL = ("--max-total-tokens=2048", "--hicache-ratio=1.2")


@dataclass(frozen=True)
class Turn:
    session: str
    text: str
    ttft: float
    num_prompt_tokens: int
    num_cached_tokens: int


def count_computed(turns):
    return sum(each.num_prompt_tokens - each.num_cached_tokens for each in turns)


def compute_hit_ratio(turns):
    return sum(each.num_cached_tokens for each in turns) / sum(each.num_prompt_tokens for each in turns)


def compute_mean_ttft(turns):
    return mean(each.ttft for each in turns)


def play(url, workload, seed):
    """Return the turns of all sessions. The servers need ``--enable-cache-report``. Different seeds share no prefix."""
    return asyncio.run(_Player(url, workload, seed).play())


def _write_text(rng, num_tokens):
    return "".join(rng.choices(string.ascii_lowercase, k=num_tokens))


class _Player:
    def __init__(self, url, workload, seed):
        self._url = url
        self._workload = workload
        self._seed = seed
        self._turns = []

    async def play(self):
        workload = self._workload
        rng = Random(f"agents {self._seed}")
        system = [{"role": "system", "content": _write_text(rng, workload.system_tokens)}]
        connector = aiohttp.TCPConnector(limit=0, force_close=True)
        async with aiohttp.ClientSession(connector=connector, timeout=_TIMEOUT) as self._http, asyncio.TaskGroup() as self._tasks:
            for number in range(workload.num_sessions):
                messages = [*system, {"role": "user", "content": _write_text(rng, workload.task_tokens)}]
                fork_at = 1 + number % 4 if workload.num_fork_turns else None
                self._tasks.create_task(self._converse(f"{self._seed} {number}", messages, workload.num_turns, fork_at))
        return self._turns

    async def _converse(self, seed, messages, num_turns, fork_at=None):
        workload = self._workload
        rng = Random(seed)
        for number in range(num_turns):
            if number == fork_at:
                self._tasks.create_task(self._converse(f"fork {seed}", messages, workload.num_fork_turns))
            result = _write_text(rng, rng.randint(*workload.result_tokens))
            messages = [*messages, {"role": "assistant", "content": "look"}, {"role": "user", "content": result}]
            await self._take_turn(seed, messages, rng.randint(*workload.output_tokens))
            await asyncio.sleep(rng.uniform(0, workload.max_pause_seconds))

    async def _take_turn(self, session, messages, max_tokens):
        body = {"model": "tiny", "messages": messages, "max_tokens": max_tokens, "temperature": 0, "ignore_eos": True}
        body |= {"stream": True, "stream_options": {"include_usage": True}}
        response = await send_request(self._http, f"{self._url}/v1/chat/completions", body, self._url)
        events = list(response.parse_events())
        usage = events[-1][1].get("usage") if events else None
        response.require(bool(usage) and usage["completion_tokens"] == max_tokens)
        # SGLang sends its first event with the first token, even if that token is only a part of a character.
        ttft = events[0][0]
        details = usage.get("prompt_tokens_details") or {}
        text = "".join(choice["delta"].get("content") or "" for _, event in events for choice in event["choices"])
        self._turns.append(Turn(session, text, ttft, usage["prompt_tokens"], details.get("cached_tokens", 0)))
