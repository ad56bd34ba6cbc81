"""Updates an SGLang instance's weights through its admin routes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from kvferry.common.protocol.wanted_weights import MEMORY_RELEASED_FIELD, WHOLE_FIELD
from kvferry.errors import PeerUnavailableError, Where
from kvferry.router.backends.proxy.adapters.calls import get_sglang_admin_headers
from kvferry.router.backends.proxy.client import Client
from kvferry.router.backends.proxy.weights.calls import post
from kvferry.router.backends.proxy.weights.plan import InFlight, WeightOrder

_SESSION_IS_OPEN = "session is already open"


class SglangWeightCalls:
    async def check(self, client: Client) -> None:
        _, info = await client.fetch("/model_info")
        if MEMORY_RELEASED_FIELD.encode() in info:  # SGLang would write to unmapped memory.
            where = Where(peer=client.name)
            hint = "Call its /resume_memory_occupation."
            raise PeerUnavailableError("the instance has released its memory", where=where, hint=hint)

    async def pause(self, client: Client, in_flight: InFlight) -> None:
        # SGLang has no mode that waits, so the routers' requests have ended by now. With in_place, it could not flush its cache.
        mode = "abort" if in_flight is InFlight.ABORT else "retract"
        await _post(client, "/pause_generation", {"mode": mode})

    async def load(self, client: Client, order: WeightOrder) -> None:
        if order.checkpoint:
            load = {"model_path": order.checkpoint, "weight_version": order.version, "manifest": {WHOLE_FIELD: True}}
            await _post(client, "/update_weights_from_disk", load)
            return
        try:
            await _post(client, "/begin_weight_update", {})
        except PeerUnavailableError as error:
            if _SESSION_IS_OPEN not in error.why:  # An interrupted attempt has left its session, which this one continues.
                raise
        payload = {"handle": order.handle, "must_be_whole": True}
        update = {"handler": "kvferry", "payload": payload, "weight_version": order.version}
        try:
            await _post(client, "/plugin_weight_update", update)
        except PeerUnavailableError:
            await _post(client, "/end_weight_update", {})
            raise
        await _post(client, "/end_weight_update", {})

    async def resume(self, client: Client) -> None:
        await _post(client, "/continue_generation", {})


async def _post(client: Client, path: str, fields: Mapping[str, Any]) -> None:
    await post(client, path, msgspec.json.encode(fields), get_sglang_admin_headers())
