"""Passes an abort by request ID to all decode instances, because the request may be another router's or may have moved."""

from __future__ import annotations

from aiohttp import web

from kvferry.common.pacing import gather_paced
from kvferry.errors import NoWorkersError, PeerUnavailableError
from kvferry.router.api.auth import AccessError
from kvferry.router.api.exchange import Exchange
from kvferry.router.backends.proxy import relay
from kvferry.router.backends.vllm.backend import VllmBackend
from kvferry.router.backends.vllm.monitor import Monitor
from kvferry.router.fleet.lag import running_timeout

PATH = "/inference/v1/abort_requests"

_CALL_SECONDS = 10.0
_MAX_NAMED = 16


async def abort(backend: VllmBackend, exchange: Exchange, raw: bytes) -> None:
    """Respond as the engines do. Raises PeerUnavailableError if a ready instance did not get the call."""
    if exchange.principal.tenant is not None:
        why = "vLLM does not check whose request an ID names"
        raise AccessError(403, f"a tenant's key cannot abort by ID, because {why}; close the request's connection instead")
    headers = relay.build_headers(exchange)
    body = bytes(raw)
    responses: list[tuple[int, bytes]] = []
    missed: list[str] = []

    async def send(monitor: Monitor) -> None:
        try:
            async with running_timeout(_CALL_SECONDS):
                responses.append(await monitor.client.fetch(PATH, headers, body))
        except (TimeoutError, PeerUnavailableError):
            record = backend.cluster.registry.records.get(monitor.client.name)
            if record and record.is_ready:
                missed.append(monitor.client.name)

    await gather_paced(send, [each for each in backend.monitors.values() if each.instance.role.decodes])
    if missed:
        why = f"no response from {', '.join(missed[:_MAX_NAMED])}"
        raise PeerUnavailableError("the abort did not reach every instance", why=why, hint="Repeat the call.")
    if not responses:
        raise NoWorkersError("no decode instance is available", hint="See /ready.")
    status, answer = min(responses)  # Another model's instances may not have the route.
    response = web.Response(status=status, body=answer or None, content_type="application/json" if answer else None)
    exchange.respond(response, "ok" if status == 200 else "refused")
