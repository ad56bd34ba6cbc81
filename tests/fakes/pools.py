"""Routers over fake vLLM servers of role ``both``, with the waits of health checks and duties shortened."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from typing import Any

import pytest

from kvferry.router.fleet.records import Record
from tests.fakes.cluster import eventually, serving
from tests.fakes.vllm import FakeVllm, VllmCluster, listening

_SECONDS = {
    "cluster._POLL": 0.01,
    "fleet.pairs._HEALTH_CHECK": 0.03,
    "scheduling.duties.pools._UPDATE": 0.01,
    "backends.vllm.keeping._MIN_RETRY": 0.05,
    "backends.vllm.keeping._MAX_RETRY": 0.1,
}


@dataclass
class FakePool:
    """``servers`` are in the order of their names."""

    servers: Sequence[FakeVllm]
    routers: list[VllmCluster]

    def get_record(self, server: FakeVllm, router: int = 0) -> Record:
        return self.routers[router].cluster.router.cluster.registry.records[server.url]

    def read_duties(self, router: int = 0) -> str:
        """Return a letter for each server: d or p for its duty, or a dash if it has none."""
        records = self.routers[router].cluster.router.cluster.registry.records
        duties = [records[each.url].duty if each.url in records else None for each in self.servers]
        return "".join(each.value[0] if each else "-" for each in duties)

    async def wait_for_duties(self, duties: str) -> None:
        routers = range(len(self.routers))
        await eventually(lambda: all(self.read_duties(each) == duties for each in routers), f"the duties are {duties}")


@contextlib.asynccontextmanager
async def fake_pool(
    servers: Sequence[FakeVllm], changes: Sequence[dict[str, Any]] = (), num_routers: int = 1
) -> AsyncIterator[FakePool]:
    """Start the servers, apply ``changes`` to them in the order of their names, and start routers that list them differently."""
    async with contextlib.AsyncExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        for name, seconds in _SECONDS.items():
            patch.setattr(f"kvferry.router.{name}_SECONDS", seconds)
        patch.setattr("kvferry.router.admin.features.FeatureTracker._start_polls", lambda *_: None)  # Tests set the result.
        urls = [await stack.enter_async_context(listening(each)) for each in servers]
        pool = FakePool(sorted(servers, key=lambda each: each.url), [])
        for server, attributes in zip(pool.servers, changes, strict=False):
            vars(server).update(attributes)
        for _ in range(num_routers):
            urls.reverse()
            running = await stack.enter_async_context(serving([], wait_ready=False, prefill=tuple(urls), decode=tuple(urls)))
            pool.routers.append(VllmCluster(running.http, list(servers), list(servers), running))
            await pool.routers[-1].until(lambda body: body["ready"])
        yield pool
