"""Decides whether the NaN logits that engines report are an instance's fault.

A healthy instance shows them too: after it has received bad KV, or for a request or adapter that yields NaN anywhere. So a report
only starts canaries, which depend on neither. An instance is faulty if it fails two while a peer passes, or if it has no peer.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass
from random import Random

from msgspec.structs import replace

from kvferry.clock import Clock
from kvferry.common.protocol.trails import Feature
from kvferry.common.protocol.withdrawals import KvStatus, Withdrawal
from kvferry.common.supervisor import restarting
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.withdrawal.canaries import Result, run_canaries
from kvferry.router.backends.proxy.withdrawal.keeper import WithdrawalKeeper, get_base_models
from kvferry.router.fleet.instances import SGLANG
from kvferry.router.fleet.registry import Registry

_POLL_SECONDS = 0.5
# The time between the canaries of an instance that keeps reporting NaNs. The others of its model get one in _RECENT_SECONDS.
_CANARY_SECONDS = 10.0
_RECENT_SECONDS = 60.0
# NaNs that follow others within this time are nothing new, so that a bad adapter does not make every node loss cost the cache.
_QUIET_SECONDS = 3600.0
_LOST_SECONDS = 5.0
_MAX_PEERS = 3


@dataclass(slots=True)
class _Instance:
    """The evidence about one instance. ``result`` is that of the latest canary, which started at ``tested_at``."""

    status: KvStatus | None = None
    nans_at: float = -math.inf
    tested_at: float = -math.inf
    ready_at: float = -math.inf
    result: Result = Result.UNKNOWN
    is_testing: bool = False


@dataclass(slots=True)
class _Outbreak:
    """The times between which a model's instances have reported NaNs."""

    first_at: float = -math.inf
    last_at: float = -math.inf


class NanWatcher:
    """Watches one kind of engine. ``withdraw`` must add its argument to ``keeper``."""

    def __init__(
        self,
        monitors: Mapping[str, ProxyMonitor],
        keeper: WithdrawalKeeper,
        withdraw: Callable[[Withdrawal], Awaitable[object]],
        *,
        clock: Clock,
        registry: Registry,
        rng: Random,
    ) -> None:
        self._registry = registry
        self._now = clock.now
        self._rng = rng
        self._monitors = monitors
        self._keeper = keeper
        self._withdraw = withdraw
        self._instances: dict[ProxyMonitor, _Instance] = {}
        self._outbreaks: dict[str, _Outbreak] = {}

    @restarting("the search for instances that compute NaN")
    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            while True:
                await asyncio.sleep(_POLL_SECONDS)
                self._instances = {each: self._instances.get(each) or _Instance() for each in self._monitors.values()}
                for monitor, evidence in self._instances.items():
                    self._read_status(monitor, evidence)
                    if self._needs_test(monitor, evidence):
                        _ = tasks.create_task(self._examine(monitor, evidence))
                    elif self._is_lost_suspect(monitor, evidence):
                        evidence.ready_at = -math.inf
                        await self._withdraw_lost(monitor)

    def list_warnings(self) -> Iterator[str]:
        """Describe the recent NaNs that no withdrawal explains."""
        causes = {
            Result.FINITE: "It passes a test prompt, so a request, an adapter or cached KV causes them. "
            "If prompts with a common prefix keep getting garbage, run `kvferry withdraw --kv-only MODEL`.",
            Result.NAN: "It fails a test prompt, but no other instance has passed one. Check the weights.",
            Result.UNKNOWN: "No test prompt has finished there yet.",
        }
        for monitor, evidence in self._instances.items():
            is_recent = self._now() - evidence.nans_at < _RECENT_SECONDS
            if is_recent and self._is_ready(monitor) and not self._list_recent_withdrawals(monitor):
                yield f"{monitor.instance.label} has computed NaN logits. {causes[evidence.result]}"

    def _read_status(self, monitor: ProxyMonitor, evidence: _Instance) -> None:
        now = self._now()
        if self._is_ready(monitor):
            evidence.ready_at = now
        status = monitor.kv_status
        if status is None or not status.start_id:
            return
        known = evidence.status
        num_known = known.num_nan_steps if known and known.start_id == status.start_id else 0
        if status.num_nan_steps <= num_known:  # It can be lower, because each API server has its own copy.
            return
        evidence.status = status
        evidence.nans_at = now
        outbreak = self._outbreaks.setdefault(get_base_models(monitor)[0], _Outbreak())
        if now - outbreak.last_at > _QUIET_SECONDS:
            outbreak.first_at = now
        outbreak.last_at = now

    def _needs_test(self, monitor: ProxyMonitor, evidence: _Instance) -> bool:
        waited = self._now() - evidence.tested_at
        if evidence.is_testing or waited < _CANARY_SECONDS:
            return False
        if monitor.client.name in self._registry.withdrawn:
            return self._may_be_cured(monitor)
        outbreak = self._outbreaks.get(get_base_models(monitor)[0])
        if outbreak is None or not self._is_ready(monitor):
            return False
        is_undecided = evidence.result is not Result.FINITE and self._now() - evidence.nans_at < _RECENT_SECONDS
        # The source of bad KV may report nothing itself, as with an earlier release.
        may_be_source = outbreak.last_at > evidence.tested_at and waited >= _RECENT_SECONDS
        return evidence.nans_at > evidence.tested_at or is_undecided or may_be_source

    def _may_be_cured(self, monitor: ProxyMonitor) -> bool:
        """Return whether an instance that was withdrawn for NaNs has restarted or has got other weights."""
        withdrawal = self._keeper.find_exclusion(monitor)
        if withdrawal is None or not withdrawal.start_id:
            return False
        return _get_start_id(monitor) not in (0, withdrawal.start_id) or monitor.weight_name not in ("", withdrawal.weights)

    async def _examine(self, monitor: ProxyMonitor, evidence: _Instance) -> None:
        evidence.is_testing = True
        evidence.tested_at = self._now()
        evidence.result = Result.UNKNOWN
        start_id = _get_start_id(monitor)
        weights = monitor.weight_name
        try:
            evidence.result = await self._test(monitor)
            if self._keeper.find_exclusion(monitor):
                # A withdrawn SGLang decode instance gets no hand-off, so it cannot pass.
                if self._may_be_cured(monitor) and evidence.result is not Result.NAN:
                    self._keeper.lift(monitor.instance.label, monitor.instance.name)
            elif evidence.result is Result.NAN and await self._confirm(monitor) and not await self._keeper.is_withdrawn(monitor):
                withdrawal = self._keeper.draft(monitor, f"{monitor.instance.label} computed NaN for a test prompt")
                await self._withdraw(replace(withdrawal, start_id=start_id, weights=weights))
        finally:
            evidence.is_testing = False

    async def _confirm(self, monitor: ProxyMonitor) -> bool:
        """Return whether a failed canary repeats, and the weights do not explain it. Withdrawn peers count, but cannot pass."""
        if await self._test(monitor) is not Result.NAN:
            return False
        peers = self._list_peers(monitor)
        if monitor.instance.kv_format.engine == SGLANG:
            peers = [each for each in peers if each.instance.role is monitor.instance.role]
        for peer in self._choose_ready(peers):
            if await self._test(peer) is Result.FINITE:
                return True
        return not peers

    async def _test(self, monitor: ProxyMonitor) -> Result:
        if monitor.instance.role.prefills:
            return await run_canaries(monitor, ())
        kv_format = monitor.instance.kv_format
        prefills = [each for each in self._list_peers(monitor) if each.instance.role.prefills]
        compatible = [each for each in prefills if not kv_format.find_mismatch(each.instance.kv_format)]
        return await run_canaries(monitor, self._choose_ready(compatible))

    def _is_lost_suspect(self, monitor: ProxyMonitor, evidence: _Instance) -> bool:
        """Return whether an instance has died around the time when NaNs began, before a canary could clear it."""
        outbreak = self._outbreaks.get(get_base_models(monitor)[0])
        if outbreak is None or not _LOST_SECONDS <= self._now() - evidence.ready_at < math.inf:
            return False
        name = monitor.client.name
        is_gone = name not in self._registry.records or monitor.reset_at >= evidence.ready_at
        if not is_gone or name in self._registry.withdrawn:
            return False
        if evidence.result is not Result.UNKNOWN and evidence.tested_at >= outbreak.first_at:
            return evidence.result is Result.NAN
        node = monitor.instance.node
        was_planned = Feature.LEAVING in monitor.features or (node is not None and node.draining)
        return not was_planned and abs(outbreak.first_at - evidence.ready_at) < _RECENT_SECONDS

    async def _withdraw_lost(self, monitor: ProxyMonitor) -> None:
        if all(each.label != monitor.instance.label for each in self._list_recent_withdrawals(monitor)):
            withdrawal = self._keeper.draft(monitor, f"NaN logits appeared when {monitor.instance.label} was lost")
            await self._withdraw(replace(withdrawal, is_lifted=True))

    def _list_recent_withdrawals(self, monitor: ProxyMonitor) -> list[Withdrawal]:
        model = get_base_models(monitor)[0]
        return [each for each in self._keeper.list_all() if model in each.models and self._keeper.get_age(each) < _RECENT_SECONDS]

    def _list_peers(self, monitor: ProxyMonitor) -> list[ProxyMonitor]:
        instances = self._keeper.list_instances(get_base_models(monitor))
        return [each for each in instances if each is not monitor and each.client.name in self._registry.records]

    def _choose_ready(self, monitors: list[ProxyMonitor]) -> list[ProxyMonitor]:
        ready = list(filter(self._is_ready, monitors))
        return self._rng.sample(ready, min(len(ready), _MAX_PEERS))

    def _is_ready(self, monitor: ProxyMonitor) -> bool:
        record = self._registry.records.get(monitor.client.name)
        return record is not None and record.is_ready and not record.is_paused


def _get_start_id(monitor: ProxyMonitor) -> int:
    return monitor.kv_status.start_id if monitor.kv_status else 0
