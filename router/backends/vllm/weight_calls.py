"""Updates a vLLM instance's weights through the routes that ``VLLM_SERVER_DEV_MODE=1`` enables."""

from __future__ import annotations

import re

import msgspec

from kvferry.errors import PeerUnavailableError, Where
from kvferry.router.backends.proxy.client import Client
from kvferry.router.backends.proxy.weights.calls import post
from kvferry.router.backends.proxy.weights.plan import InFlight, WeightOrder

_IS_SLEEPING = re.compile(rb'"is_sleeping": ?true')
_IS_NOT_AWAKE = re.compile(rb'^vllm:engine_sleep_state\{[^}]*sleep_state="awake"[^}]*\} 0(\.0)?$', re.MULTILINE)


class _FetchResult(msgspec.Struct):
    error: str = ""


class _FetchResults(msgspec.Struct):
    results: list[_FetchResult]


class VllmWeightCalls:
    async def check(self, client: Client) -> None:
        status, body = await client.fetch("/is_sleeping")
        if status != 200:
            raise _refuse(client, f"/is_sleeping returned HTTP {status}", "Start it with VLLM_SERVER_DEV_MODE=1.")
        if not _IS_SLEEPING.search(body):
            return
        # /is_sleeping is also true during a pause. Only the metric says whether the engine has released its memory.
        _, metrics = await client.fetch("/metrics")
        if _IS_NOT_AWAKE.search(metrics):
            raise _refuse(client, "it is asleep", "Call its /wake_up.")

    async def pause(self, client: Client, in_flight: InFlight) -> None:
        # With clear_cache, vLLM would preempt the requests that it keeps. The connector evicts the old KV in any case.
        clears_cache = "false" if in_flight is InFlight.KEEP else "true"
        await post(client, f"/pause?mode={in_flight}&clear_cache={clears_cache}", {})

    async def load(self, client: Client, order: WeightOrder) -> None:
        if order.handle:
            await _fetch(client, order.handle)
        else:
            await _call_ranks(client, "reload_weights", weights_path=order.checkpoint)
        await _call_ranks(client, "kvferry_set_weight_version", version=order.version)
        await post(client, "/reset_prefix_cache", {})

    async def resume(self, client: Client) -> None:
        await post(client, "/resume", {})


async def _fetch(client: Client, handle: str) -> None:
    body = await _call_ranks(client, "kvferry_fetch_weights", handle=handle)
    try:
        results = msgspec.json.decode(body, type=_FetchResults).results
    except msgspec.DecodeError as error:
        raise _refuse(client, f"kvferry_fetch_weights returned no result: {error}") from None
    for result in results:
        if result.error:
            raise _refuse(client, result.error)


async def _call_ranks(client: Client, method: str, **kwargs: str) -> bytes:
    return await post(client, "/collective_rpc", {"method": method, "kwargs": kwargs})


def _refuse(client: Client, why: str, hint: str = "") -> PeerUnavailableError:
    return PeerUnavailableError("the instance cannot load the weights", where=Where(peer=client.name), why=why, hint=hint)
