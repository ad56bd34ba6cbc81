"""The routers' part of an erase: removes a tenant's request records from all routers and from the directory."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from itertools import count

from kvferry.clock import Clock
from kvferry.common.supervisor import restarting
from kvferry.common.values import format_count
from kvferry.control import Empty
from kvferry.errors import KvferryError
from kvferry.kvstore.directory import Directory
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.router.admission.peers import Peers
from kvferry.router.fleet.registry import Registry
from kvferry.router.shared.erased import KEPT_SECONDS, ErasedTenants
from kvferry.router.shared.state import SharedState
from kvferry.router.shared.stores import clear_streams

_CONFIRM_SECONDS = 8.0  # The status of a router that has stopped expires sooner.
_CONFIRM_POLL_SECONDS = 0.2
_SIDECAR_POLL_SECONDS = 5.0
_CALL_SECONDS = 2.0
_CLOCK_ERROR_SECONDS = 1.0


class RecordEraser:
    """``has_records`` returns whether the router has a record of any tenant's request."""

    def __init__(
        self,
        has_records: Callable[[], bool],
        *,
        channels: Channels,
        clock: Clock,
        directory: Directory,
        erased: ErasedTenants,
        peers: Peers,
        registry: Registry,
        shared: SharedState,
    ) -> None:
        self._channels = channels
        self._clock = clock
        self._directory = directory
        self._erased = erased
        self._peers = peers
        self._registry = registry
        self._shared = shared
        self._has_records = has_records

    async def erase(self, tenant: int | None) -> str:
        """Erase the records of the tenant with this ID, or of all. Return what is left, or an empty string."""
        erased_at = self._shared.to_fleet_time(self._clock.now())
        self._erased.add(tenant, erased_at)
        self._erased.apply()
        deadline = self._clock.now() + _CONFIRM_SECONDS
        while (problem := await self._confirm(erased_at)) and self._clock.now() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(_CONFIRM_POLL_SECONDS)
        return problem

    @restarting("the polling for erases")
    async def run(self) -> None:
        """Learn of the erases that went through no router, from one sidecar after the other, until cancelled."""
        for turn in count():
            await asyncio.sleep(_SIDECAR_POLL_SECONDS)
            if not self._has_records():
                continue
            controls = {str(node.address): node.control for node in self._registry.nodes() if "#" not in node.control}
            if names := sorted(controls):
                name = names[turn % len(names)]
                with contextlib.suppress(KvferryError):  # The next sidecar knows the same erases.
                    await self._learn_from(name, controls[name])

    async def _confirm(self, erased_at: float) -> str:
        if not await self._shared.flush():
            return "the directory cannot be updated. It and the other routers drop their request records once it can."
        applied = self._peers.list_latest_erases()
        if num_behind := sum(time < erased_at for time in applied):
            return f"{format_count(num_behind, 'router')} did not confirm that the request records are gone"
        try:
            await clear_streams(self._directory)
        except KvferryError as error:
            return f"the directory keeps hashes of recent prompts for 10 minutes ({error})"
        return ""

    async def _learn_from(self, name: str, control: str) -> None:
        called_at = self._shared.to_fleet_time(self._clock.now())
        listed = await rpc.call(self._channels.to(control), api.LIST_ERASES, Empty(), _CALL_SECONDS, name)
        now = self._shared.to_fleet_time(self._clock.now())
        has_news = False
        for each in listed:
            # The age was measured at some time during the call. The earliest tells whether the erase is new, and the latest
            # makes sure that it covers all requests before it.
            known_until = self._erased.get_time(each.scope.tenant) + _CLOCK_ERROR_SECONDS
            if 0 <= each.age_seconds < min(called_at - known_until, KEPT_SECONDS):
                self._erased.add(each.scope.tenant, now - each.age_seconds)
                has_news = True
        if has_news:
            self._erased.apply()
            await clear_streams(self._directory)
