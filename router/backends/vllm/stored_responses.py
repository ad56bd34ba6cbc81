"""Finds the instance that stores a response.

A response's ID names the instance that started it, which is wrong after a move or a failover. Routers share the new one, but that
takes a moment, so the instances are asked too.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping

from kvferry.errors import KvferryError
from kvferry.router.backends.proxy.client import Client
from kvferry.router.backends.vllm.backend import VllmBackend
from kvferry.router.fleet.lag import running_timeout

RESPONSE_ID = re.compile(r"\w[\w.:-]*", re.ASCII)
"""An ID becomes part of a URL, where it must not select another route."""

_LOOKUP_SECONDS = 2.0
_MAX_CONCURRENT_LOOKUPS = 16


async def find_owner(backend: VllmBackend, response_id: object, headers: Mapping[str, str]) -> str | None:
    """Return the instance that has a response, or else the one that its ID names, if any. ``headers`` are the client's."""
    expected = backend.find_response_owner(response_id)
    if not isinstance(response_id, str) or not RESPONSE_ID.fullmatch(response_id):
        return expected
    others = []
    for name, monitor in backend.monitors.items():
        if name != expected and monitor.instance.role.decodes and monitor.instance.can_resume:
            others.append(monitor.client)
    if not others:
        return expected
    if expected in backend.monitors and await _has_response(backend.monitors[expected].client, response_id, headers):
        return expected
    for start in range(0, len(others), _MAX_CONCURRENT_LOOKUPS):
        clients = others[start : start + _MAX_CONCURRENT_LOOKUPS]
        answers = await asyncio.gather(*(_has_response(client, response_id, headers) for client in clients))
        if any(answers):
            owner = clients[answers.index(True)].name
            backend.note_response_owner(response_id, owner)
            return owner
    return expected


async def _has_response(client: Client, response_id: str, headers: Mapping[str, str]) -> bool:
    try:
        async with running_timeout(_LOOKUP_SECONDS):
            status, _ = await client.fetch(f"/v1/responses/{response_id}", headers)
    except (KvferryError, TimeoutError):
        return False
    return status == 200
