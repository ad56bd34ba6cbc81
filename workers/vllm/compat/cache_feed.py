"""Connects the :class:`~kvferry.workers.vllm.cache_log.CacheLog` to vLLM's block pool, and to a route of its API server."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from kvferry.common.protocol.cache_changes import PATH
from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.engine_check import intercept
from kvferry.workers.features import report_off
from kvferry.workers.vllm.cache_log import CacheLog
from kvferry.workers.vllm.compat.runtime import find_on_stack
from kvferry.workers.vllm.compat.types import BlockPool, VllmConfig

__all__ = ["add_route", "follow_pool", "has_feed"]

_METHOD = "kvferry_read_cache"  # The API server can call any method of an engine core by its name.


def has_feed(engine: VllmConfig) -> bool:
    """Return whether the engine starts its own sidecar. Other deployments configure vLLM's KV events."""
    settings = engine.kv_transfer_config.kv_connector_extra_config
    children = [child.get("kv_connector_extra_config") or {} for child in settings.get("connectors", ())]
    return any("sidecar" in each for each in (settings, *children))


def follow_pool(pool: BlockPool, windows: Sequence[int | None]) -> None:
    """Turn on the pool's KV events for the engine core that is being created. vLLM publishes them only if it was told to."""
    if (core := find_on_stack("EngineCore")) is None:
        report_off(OptionalFeature.CACHE_FEED, "the scheduler was not created by an EngineCore")
        return
    if not (hasattr(pool, "enable_kv_cache_events") and hasattr(pool, "take_events")):
        report_off(OptionalFeature.CACHE_FEED, "this release of vLLM lacks BlockPool.take_events or enable_kv_cache_events")
        setattr(core, _METHOD, lambda _: None)
        return
    cache_log, is_published, unpublished = CacheLog(len(pool.blocks), windows), pool.enable_kv_cache_events, list[Any]()
    pool.enable_kv_cache_events, take_events = True, pool.take_events

    def collect() -> None:
        if events := take_events():
            cache_log.apply(events)
            unpublished.extend(events if is_published else ())

    def take(_: Callable[[], list[Any]]) -> list[Any]:
        collect()
        events, unpublished[:] = unpublished[:], ()
        return events

    def read(after: str) -> bytes:
        collect()  # A reset of an idle engine's cache has no step that would take its event.
        return cache_log.read(after)

    intercept(pool, "take_events", take)
    setattr(core, _METHOD, read)


def add_route(app: Any) -> None:
    """Serve the changes of each data-parallel engine's cache from vLLM's FastAPI application."""
    from starlette.responses import Response  # type: ignore[import-not-found, unused-ignore]  # vLLM depends on it.

    async def serve(request: Any) -> Any:
        client = getattr(getattr(app.state, "engine_client", None), "engine_core", None)
        if client is None or not (hasattr(client, "core_engines") and hasattr(client, "_call_utility_async")):
            report_off(OptionalFeature.CACHE_FEED, "the API server of this vLLM release cannot call each of its engine cores")
            return Response(status_code=404)
        call = client._call_utility_async
        engines = dict(enumerate(client.core_engines))
        rank = request.query_params.get("rank", "0")
        engine = engines.get(int(rank)) if rank.isdecimal() and len(rank) < 9 else None
        if engine is None:
            return Response(status_code=404)
        try:
            # vLLM logs an error if the result arrives for a call that was cancelled.
            changes = await asyncio.shield(call(_METHOD, request.query_params.get("after", "")[:64], engine=engine))
        except Exception:  # noqa: BLE001 - vLLM raises a plain Exception for a failed call, and others once its engine has died.
            return Response(status_code=503)
        return Response(changes, media_type="application/msgpack") if changes else Response(status_code=404)

    app.add_route(PATH, serve, methods=["GET"], include_in_schema=False)
