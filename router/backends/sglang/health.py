"""Answers SGLang's health routes for the fleet, which can generate only with both a prefill and a decode instance."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from aiohttp import web

from kvferry.errors import NoWorkersError, PeerUnavailableError
from kvferry.router.api.exchange import Exchange
from kvferry.router.backends.sglang.backend import SglangBackend
from kvferry.router.fleet.coverage import list_gaps
from kvferry.router.fleet.instances import SGLANG
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.fleet.records import Record
from kvferry.router.fleet.registry import Registry

_CHECK_SECONDS = 25.0  # SGLang itself waits 20 s for its scheduler.


async def serve_ping(backend: SglangBackend, exchange: Exchange, _: bytes) -> None:
    """Respond with 200 if some model has a ready pair. Like SGLang's ``/ping``, this runs nothing and ignores a pause."""
    _find_pools(backend.registry)
    exchange.respond(web.Response())


async def serve_health_generate(backend: SglangBackend, exchange: Exchange, _: bytes) -> None:
    """Respond with 200 if a prefill and a decode instance that fit together both run a forward pass."""
    for sides in _find_pools(backend.registry):
        if all(await asyncio.gather(*(_can_generate(backend, side) for side in sides))):
            exchange.respond(web.Response())
            return
    raise _build_error("the instances of one role are paused or fail /health_generate")


def _find_pools(registry: Registry) -> list[tuple[tuple[Record, ...], tuple[Record, ...]]]:
    """Return each distinct set of compatible ready instances, as (prefill, decode). Raises NoWorkersError if there is none."""
    pools = []
    for _, model in registry.list_models():
        for prefills, decodes in registry.find_ready(model, SGLANG):
            pools.append((tuple(prefills), tuple(decodes)))
    if not pools:
        raise _build_error(next(iter(list_gaps(registry)), "no instance is registered"))
    return list(dict.fromkeys(pools))  # A model's adapters have the same instances.


async def _can_generate(backend: SglangBackend, records: Iterable[Record]) -> bool:
    for record in records:
        monitor = backend.monitors.get(record.instance.name)
        if monitor is None or record.is_paused:  # A paused instance would time out, and then mark itself as unhealthy.
            continue
        with suppress(PeerUnavailableError, TimeoutError):
            async with running_timeout(_CHECK_SECONDS):
                status, _ = await monitor.client.fetch("/health_generate")
            if status == 200:
                return True
    return False


def _build_error(why: str) -> NoWorkersError:
    return NoWorkersError("no pair of instances can generate", why=why, hint="See /ready.")
