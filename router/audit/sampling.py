"""The continuous audit: samples real requests, and audits them one at a time after they have ended."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from kvferry.common.metrics import Metrics
from kvferry.common.protocol.audits import KEY_VARIABLE, Action
from kvferry.common.protocol.features import OptionalFeature
from kvferry.common.protocol.sketches import Outcome
from kvferry.common.supervisor import restarting, surviving
from kvferry.config.common import is_unset
from kvferry.errors import KvferryError
from kvferry.router.admission.gate import Gate
from kvferry.router.audit.auditor import Audit, Auditor
from kvferry.router.backends.proxy.request import ProxyRequest
from kvferry.router.fleet.registry import Registry

log = logging.getLogger(__name__)

_PATHS = ("/v1/completions", "/v1/chat/completions", "/v1/responses", "/v1/messages", "/generate")
_MAX_MARKED = 8
OVERHEAD_TOKENS = 128  # Charged for an audit's sketches and its small requests.
_WARM_UP_TOKENS = 1024
_MAX_SAVED_TOKENS = 1 << 17
_BYTES_PER_TOKEN = 4


def choose_rate(configured: float, environ: Mapping[str, str]) -> float:
    """Return the rate of the continuous audit. The default applies only to a fleet that was given a key for audits."""
    return 0.0 if is_unset(configured) and not environ.get(KEY_VARIABLE, "").strip() else configured


class Budget:
    """Limits the tokens that audits compute to a ``fraction`` of those that requests compute. One audit may overdraw it."""

    def __init__(self, fraction: float) -> None:
        self._fraction = fraction
        self._num_tokens = 0.0

    @property
    def is_available(self) -> bool:
        return self._num_tokens >= 0 or self._fraction >= 1

    def earn(self, num_tokens: int) -> None:
        self._num_tokens = min(self._num_tokens + self._fraction * num_tokens, _MAX_SAVED_TOKENS)

    def spend(self, num_tokens: int) -> None:
        self._num_tokens -= num_tokens


class ContinuousAudit:
    """A :class:`~.marks.Sampler`. Keep :meth:`run` running. ``act`` gets each audit that has a finding."""

    def __init__(
        self,
        rate: float,
        auditor: Auditor,
        act: Callable[[Audit, ProxyRequest[Any]], Awaitable[None]],
        *,
        gate: Gate,
        metrics: Metrics,
        registry: Registry,
    ) -> None:
        self._rate = rate
        self._budget = Budget(rate)
        if is_unset(rate):  # Audits that no one has asked for must be earned first, so a fleet that is nearly idle has none.
            self._budget.spend(_WARM_UP_TOKENS)
        self._gate = gate
        self._metrics = metrics
        self._registry = registry
        self._auditor = auditor
        self._act = act
        self._num_marked = 0
        self._ended: asyncio.Queue[tuple[ProxyRequest[Any], str]] = asyncio.Queue()
        self._counters = {each: metrics.counter("audits").labels(each.value) for each in Outcome}

    def start(self, request: ProxyRequest[Any]) -> None:
        is_drawn = random.random() < self._rate and request.call.path in _PATHS
        if is_drawn and self._num_marked < _MAX_MARKED and self._has_room() and self._is_wanted():
            self._num_marked += 1
            request.call.audit = self._auditor.create_mark(Action.SKETCH)

    def finish(self, request: ProxyRequest[Any], tenant: str) -> None:
        run = request.run
        call = request.call
        if call.path in _PATHS and run.position.pair and request.refusal is None:
            self._budget.earn(max(0, (run.stats.prompt_tokens or call.size // _BYTES_PER_TOKEN) - (run.stats.cached_tokens or 0)))
        if call.audit:
            self._ended.put_nowait((request, tenant))

    @restarting("the continuous audit")
    async def run(self) -> None:
        while True:
            request, tenant = await self._ended.get()
            with surviving("the continuous audit"):
                await self._audit(request, tenant)
            self._num_marked -= 1

    async def _audit(self, request: ProxyRequest[Any], tenant: str) -> None:
        audit = Audit(tenant)
        try:  # This also makes the instances forget the prompt.
            audit.served = await self._auditor.collect(request, request.call.audit) if request.call.audit else []
        except KvferryError as error:
            log.warning("could not audit a request: %s", error)
        if audit.served and self._has_room():
            await self._auditor.check(audit)
        self._budget.spend(audit.num_computed + OVERHEAD_TOKENS)
        self._metrics.counter("audit_tokens").inc(audit.num_computed)
        if audit.verdict.outcome is Outcome.UNTESTED and audit.verdict.reason:
            log.info("could not audit a request: %s", audit.verdict.reason)
        try:
            if audit.finding:
                await self._act(audit, request)
        finally:
            self._counters[audit.verdict.outcome].inc()

    def _is_wanted(self) -> bool:
        """Return whether to sample now. At the default rate, that waits until every instance can be audited."""
        if not is_unset(self._rate):
            return True
        for record in self._registry.records.values():
            if any(off.feature in (OptionalFeature.AUDITS, OptionalFeature.FEATURE_REPORT) for off in record.features_off):
                return False
        return True

    def _has_room(self) -> bool:
        return self._budget.is_available and not self._gate.controller.waiting
