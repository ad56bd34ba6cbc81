"""The routers' part of an erase: removes a tenant's request records from all routers and from the directory."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from itertools import count

from kvferry.common.supervisor import restarting
from kvferry.common.values import format_count
from kvferry.control import Empty
from kvferry.errors import KvferryError, ProtocolError
from kvferry.proto.codec import api, rpc
from kvferry.router.cluster import Cluster
from kvferry.router.shared.erased import KEPT_SECONDS
from kvferry.router.shared.stores import clear_streams

_CONFIRM_SECONDS = 8.0  # The status of a router that has stopped expires sooner.
_CONFIRM_POLL_SECONDS = 0.2
_SIDECAR_POLL_SECONDS = 5.0
_CALL_SECONDS = 2.0
_CLOCK_ERROR_SECONDS = 1.0


class RecordEraser:
    """``has_records`` returns whether the router has a record of any tenant's request."""

    def __init__(self, cluster: Cluster, has_records: Callable[[], bool]) -> None:
        self._cluster = cluster
        self._has_records = has_records
        self._unsupported: set[str] = set()  # The sidecars of earlier releases, which count each unknown call as a refusal.

    async def erase(self, tenant: int | None) -> str:
        """Erase the records of the tenant with this ID, or of all. Return what is left, or an empty string."""
        cluster = self._cluster
        erased_at = cluster.shared.to_fleet_time(cluster.clock.now())
        cluster.erased.add(tenant, erased_at)
        cluster.erased.apply()
        deadline = cluster.clock.now() + _CONFIRM_SECONDS
        while (problem := await self._confirm(erased_at)) and cluster.clock.now() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(_CONFIRM_POLL_SECONDS)
        return problem

    @restarting("the polling for erases")
    async def run(self) -> None:
        """Learn of the erases that went through no router, from one sidecar after the other, until cancelled."""
        for turn in count():
            await asyncio.sleep(_SIDECAR_POLL_SECONDS)
            if not self._has_records():
                continue
            controls = {str(node.address): node.control for node in self._cluster.registry.nodes() if "#" not in node.control}
            self._unsupported &= controls.keys()
            if names := sorted(controls.keys() - self._unsupported):
                name = names[turn % len(names)]
                with contextlib.suppress(KvferryError):  # The next sidecar knows the same erases.
                    await self._learn_from(name, controls[name])

    async def _confirm(self, erased_at: float) -> str:
        cluster = self._cluster
        if not await cluster.shared.flush():
            return "the directory cannot be updated. It and the other routers drop their request records once it can."
        applied = cluster.peers.list_latest_erases()
        if num_behind := sum(time is not None and time < erased_at for time in applied):
            return f"{format_count(num_behind, 'router')} did not confirm that the request records are gone"
        try:
            await clear_streams(cluster.directory)
        except KvferryError as error:
            return f"the directory keeps hashes of recent prompts for 10 minutes ({error})"
        if None in applied:
            return f"request records stay in the memory of {format_count(applied.count(None), 'router')} of an earlier release"
        return ""

    async def _learn_from(self, name: str, control: str) -> None:
        cluster = self._cluster
        called_at = cluster.shared.to_fleet_time(cluster.clock.now())
        try:
            listed = await rpc.call(cluster.channels.to(control), api.LIST_ERASES, Empty(), _CALL_SECONDS, name)
        except ProtocolError:
            self._unsupported.add(name)
            return
        now = cluster.shared.to_fleet_time(cluster.clock.now())
        has_news = False
        for each in listed:
            # The age was measured at some time during the call. The earliest tells whether the erase is new, and the latest
            # makes sure that it covers all requests before it.
            known_until = cluster.erased.get_time(each.scope.tenant) + _CLOCK_ERROR_SECONDS
            if 0 <= each.age_seconds < min(called_at - known_until, KEPT_SECONDS):
                cluster.erased.add(each.scope.tenant, now - each.age_seconds)
                has_news = True
        if has_news:
            cluster.erased.apply()
            await clear_streams(cluster.directory)
