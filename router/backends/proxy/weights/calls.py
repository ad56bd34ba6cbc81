"""The engines' own calls that update an instance's weights. A failure here blames no instance."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Mapping
from typing import Protocol, TypeVar

from kvferry.errors import PeerUnavailableError, Where
from kvferry.router.backends.proxy.client import Client, quote_response
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.weights.plan import InFlight, WeightOrder

MAX_CHECK_SECONDS = 30.0
"""An engine answers :meth:`WeightCalls.check` between two steps."""
MAX_CALL_SECONDS = 1800.0
"""The limit of a call that reads a whole checkpoint. An API server also responds while its engine hangs."""

_SERVER_ERRORS = tuple(range(500, 600))
_CHECK_SECONDS = 10.0
_MAX_MISSED_CHECKS = 3

_Result = TypeVar("_Result")


class WeightCalls(Protocol):
    """One engine's calls. Each can be repeated, and raises KvferryError if it fails."""

    async def check(self, client: Client) -> None:
        """Fail if the instance cannot take an update now. This changes nothing."""

    async def pause(self, client: Client, in_flight: InFlight) -> None: ...

    async def load(self, client: Client, order: WeightOrder) -> None:
        """Load the order's weights, and name them with its version."""

    async def resume(self, client: Client) -> None: ...


async def post(client: Client, path: str, request: bytes, headers: Mapping[str, str]) -> None:
    """Send a JSON body. Raises PeerUnavailableError unless the call succeeds."""
    headers = {**client.key.get_headers(), **headers, "content-type": "application/json"}
    with await client.open(path, headers, request, allowed=_SERVER_ERRORS) as response:
        body = await response.read()
    if response.status != 200:
        why = quote_response(path, response.status, body)
        raise PeerUnavailableError("the instance refused the call", where=Where(peer=client.name), why=why)


async def await_while_alive(monitor: ProxyMonitor, call: Awaitable[_Result], max_seconds: float = MAX_CALL_SECONDS) -> _Result:
    """Wait for a call while the instance's API server responds, because a load or a pause can take minutes."""
    where = Where(peer=monitor.client.name)
    task = asyncio.ensure_future(call)
    num_missed = 0
    try:
        for _ in range(math.ceil(max_seconds / _CHECK_SECONDS)):
            if (await asyncio.wait([task], timeout=_CHECK_SECONDS))[0]:
                break
            num_missed = 0 if await monitor.check_alive(_CHECK_SECONDS) else num_missed + 1
            if num_missed >= _MAX_MISSED_CHECKS and not task.done():
                raise PeerUnavailableError("the instance has stopped responding", where=where)
        if not task.done():
            raise PeerUnavailableError(f"the engine has not finished a call in {max_seconds:g} s", where=where)
        return task.result()
    finally:
        task.cancel()
