"""Updates a vLLM instance's weights through kvferry's plug-in."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from kvferry.common.protocol.wanted_weights import CONTROL_PATH, Action, Control
from kvferry.common.protocol.withdrawals import SIGNATURE_HEADER
from kvferry.router.backends.proxy.client import Client
from kvferry.router.backends.proxy.weights.calls import post
from kvferry.router.backends.proxy.weights.plan import InFlight, WeightOrder


class VllmWeightCalls:
    """``sign`` returns the signature of a request's body."""

    def __init__(self, sign: Callable[[bytes], str]) -> None:
        self._sign = sign

    async def check(self, client: Client) -> None:
        await self._call(client, Control(Action.CHECK))

    async def pause(self, client: Client, in_flight: InFlight) -> None:
        await self._call(client, Control(Action.PAUSE, in_flight=in_flight.value))

    async def load(self, client: Client, order: WeightOrder) -> None:
        await self._call(client, Control(Action.LOAD, version=order.version, checkpoint=order.checkpoint, handle=order.handle))

    async def resume(self, client: Client) -> None:
        await self._call(client, Control(Action.RESUME))

    async def _call(self, client: Client, call: Control) -> None:
        body = msgspec.json.encode(call)
        await post(client, CONTROL_PATH, body, {SIGNATURE_HEADER: self._sign(body)})
