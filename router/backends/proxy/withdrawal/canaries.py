"""Tests whether an instance computes NaN by itself: from a new random prompt, on the base model."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import Any

from kvferry.errors import KvferryError
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.ranks import RANK_HEADER
from kvferry.router.backends.proxy.withdrawal.keeper import get_base_models
from kvferry.router.fleet.instances import SGLANG
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.payloads.bodies import parse, write

# This fills whole blocks of the usual sizes. A block's unused slots may hold the NaNs of an earlier request.
_NUM_TOKENS = 256
_TOKEN_IDS = range(32, 96)
_CALL_SECONDS = 60.0
_MIN_LOGPROB = -9999.0  # vLLM's stand-in for a value that JSON cannot hold.
_FAILURES = (KvferryError, TimeoutError, ValueError, LookupError, TypeError)


class Result(Enum):
    FINITE = auto()
    NAN = auto()
    UNKNOWN = auto()


async def run_canaries(monitor: ProxyMonitor, prefills: Sequence[ProxyMonitor]) -> Result:
    """Test every data-parallel rank. An SGLang decode instance needs the KV of one of ``prefills``, which it tries in turn."""
    num_ranks = len(monitor.rank_loads)
    ranks: Sequence[int | None] = range(num_ranks) if num_ranks > 1 else [None]
    results = await asyncio.gather(*(_test_rank(monitor, rank, prefills) for rank in ranks))
    return next(each for each in (Result.NAN, Result.UNKNOWN, Result.FINITE) if each in results)


async def _test_rank(monitor: ProxyMonitor, rank: int | None, prefills: Sequence[ProxyMonitor]) -> Result:
    with contextlib.suppress(*_FAILURES):
        async with running_timeout(_CALL_SECONDS):
            if monitor.instance.kv_format.engine != SGLANG:
                return await _test_vllm(monitor, rank)
            if monitor.instance.role.prefills:
                return (await _generate(monitor, _build_sglang_body(1), rank))[0]
            for prefill in prefills:
                theirs, own = await _hand_off(prefill, monitor, rank)
                if theirs is Result.FINITE:
                    return own
    return Result.UNKNOWN


async def _test_vllm(monitor: ProxyMonitor, rank: int | None) -> Result:
    """The request streams, because vLLM cannot encode any other response that has a NaN."""
    body = {"model": get_base_models(monitor)[0] or None, "prompt": _draw_prompt(_NUM_TOKENS), "max_tokens": 1}
    options = {"temperature": 0, "logprobs": 0, "stream": True}
    events = await _post(monitor, "/v1/completions", {**body, **options}, {} if rank is None else {RANK_HEADER: str(rank)})
    data = [line.removeprefix(b"data: ") for line in events.split(b"\n") if line.startswith(b"data: ")]
    return _judge(parse(data[0])["choices"][0]["logprobs"]["token_logprobs"][0])


async def _hand_off(prefill: Any, decode: ProxyMonitor, rank: int | None) -> list[Result]:
    """Return the results of two tokens. SGLang's prefill instance computes the first, and its decode instance the second."""
    body = _build_sglang_body(2) | {"bootstrap_host": prefill.bootstrap_host, "bootstrap_port": prefill.bootstrap_port}
    prefill_rank = 0 if len(prefill.rank_loads) > 1 else None
    sending = asyncio.create_task(_send(prefill, body, prefill_rank))
    try:
        results = await _generate(decode, body | {"disagg_prefill_dp_rank": prefill_rank}, rank)
        await sending
    except _FAILURES:
        return [Result.UNKNOWN] * 2
    finally:
        sending.cancel()  # Without a receiver, the prefill would use up the time for trying the other instances.
    return results


async def _send(prefill: ProxyMonitor, body: Mapping[str, Any], rank: int | None) -> None:
    """Run the prefill of a hand-off. The decode instance reports the result, or the failure."""
    with contextlib.suppress(*_FAILURES):
        await _generate(prefill, body, rank)


def _build_sglang_body(num_outputs: int) -> dict[str, Any]:
    return {
        "input_ids": _draw_prompt(_NUM_TOKENS + 1 - num_outputs),
        "sampling_params": {"max_new_tokens": num_outputs, "temperature": 0, "ignore_eos": True},
        "return_logprob": True,
        "extra_key": secrets.token_hex(8),  # With pages of one token, even a random prompt could have a cached prefix.
        "bootstrap_room": 1 + secrets.randbits(62),
    }


async def _generate(monitor: ProxyMonitor, body: Mapping[str, Any], rank: int | None) -> list[Result]:
    response = parse(await _post(monitor, "/generate", {**body, "routed_dp_rank": rank}, {}))
    return [_judge(logprob) for logprob, *_ in response["meta_info"]["output_token_logprobs"]]


async def _post(monitor: ProxyMonitor, path: str, body: Mapping[str, Any], headers: Mapping[str, str]) -> bytes:
    client = monitor.client
    _, response = await client.fetch(
        path, {"content-type": "application/json", **headers, **client.key.get_headers()}, write(body)
    )
    return response


def _draw_prompt(num_tokens: int) -> list[int]:
    return [_TOKEN_IDS[byte % len(_TOKEN_IDS)] for byte in secrets.token_bytes(num_tokens)]


def _judge(logprob: float | None) -> Result:
    """Judge the log probability of the likeliest token. Engines write a NaN as null."""
    return Result.FINITE if logprob is not None and logprob > _MIN_LOGPROB else Result.NAN
