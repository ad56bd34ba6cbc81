"""Audits a request that has been served: collects its sketches, recomputes its prompt, and confirms and locates a finding."""

from __future__ import annotations

import asyncio
import contextlib
import math
import secrets
import statistics
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from kvferry.common.protocol.audits import Action, Order, Sketch
from kvferry.common.protocol.sketches import Outcome, Verdict, WrongPage, judge, measure_max_error
from kvferry.errors import ConfigError, KvferryError, NotFoundError
from kvferry.router.api.tenants import Tenant
from kvferry.router.audit.engines import Target
from kvferry.router.audit.marks import Mark
from kvferry.router.backends.proxy.backend import ProxyBackend
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.request import ProxyRequest
from kvferry.router.fleet.instances import Pair

__all__ = ["Audit", "Auditor", "Finding", "Served"]

_NUM_NOISE_SAMPLES = 16


@dataclass(frozen=True, slots=True)
class Served:
    """A prompt's KV on one instance."""

    target: Target
    sketch: Sketch


@dataclass(frozen=True, slots=True)
class Finding:
    """The first wrong page, on the first instance that had wrong KV."""

    served: Served
    page: WrongPage
    num_wrong: int

    @property
    def source(self) -> str:
        page, sketch = self.page, self.served.sketch
        return sketch.find_source(len(sketch.tokens) if page.part.is_state else page.first_token)

    def __str__(self) -> str:
        page, part = self.page, self.page.part
        what = "is zero" if page.is_zero else "is not finite" if page.error == math.inf else f"is off by {page.error:.0%}"
        place = part.tensor if part.is_state else f"{part.tensor} of head {page.head}"
        return (
            f"{self.served.target.name}, rank {part.rank}, {part.layer}, block {page.block} ({place}) {what}; "
            f"source: {self.source}; wrong pages: {self.num_wrong}"
        )


@dataclass(slots=True)
class Audit:
    """One request's audit.

    Attributes:
        served: Its KV on the prefill instance, if it had one, and then on the instance that decoded.
        num_computed: The tokens that were computed for the audit.
        earlier: The sketches of all requests that can have stored the KV which this one loaded, if those are known.
        reference: The instance that recomputes the prompt if none of ``served`` can.
    """

    tenant: str
    served: list[Served] = field(default_factory=list)
    verdict: Verdict = field(default_factory=lambda: Verdict(Outcome.UNTESTED))
    finding: Finding | None = None
    num_computed: int = 0
    earlier: list[Sketch] = field(default_factory=list)
    reference: Target | None = None


class Auditor:
    """Runs audits, and remembers each model's noise. ``get_key`` returns the key that signs the orders."""

    def __init__(self, backends: Sequence[ProxyBackend[Any]], get_key: Callable[[], str]) -> None:
        self.backends = backends
        self._get_key = get_key
        self._noise: dict[str, deque[float]] = defaultdict(lambda: deque(maxlen=_NUM_NOISE_SAMPLES))

    def require_key(self) -> None:
        """Raise ConfigError if the router cannot sign orders."""
        if not self._get_key():
            hint = "Give it and the engines the same secret in KVFERRY_AUDIT_KEY."
            raise ConfigError("the router cannot audit KV", why="it has neither KVFERRY_AUDIT_KEY nor --admin-key", hint=hint)

    def create_mark(self, action: Action, only: Pair | None = None, ranks: Mapping[str, int] = {}) -> Mark:
        order = Order(action, secrets.token_hex(16))
        return Mark(order.id, self._encode(order), only, dict(ranks))

    def create_target(self, monitor: ProxyMonitor, rank: int | None, model: str) -> Target:
        return Target(monitor, rank if len(monitor.rank_loads) > 1 else None, model, self._encode)

    def find_backend(self, name: str) -> ProxyBackend[Any]:
        """Return the backend of the instance with this unique name. Raises NotFoundError."""
        if backend := next((each for each in self.backends if name in each.monitors), None):
            return backend
        raise NotFoundError("the instance has left")

    async def collect(self, request: ProxyRequest[Any], mark: Mark) -> list[Served]:
        """Take a finished request's sketches from its instances. Raises KvferryError."""
        credentials = {name: value for name, value in request.call.headers.items() if name == "authorization"}

        async def take(name: str) -> Served:
            monitor = self.find_backend(name).monitors[name]
            found: list[Served] = []
            for rank in [mark.ranks[name]] if name in mark.ranks else range(len(monitor.rank_loads)):
                target = replace(self.create_target(monitor, rank, request.model), credentials=credentials)
                found.append(Served(target, await target.collect(mark.id)))
                if found[-1].sketch.tokens:
                    break
            return found[-1]

        if request.run.pair is None:
            return []
        *prefill, last = await asyncio.gather(*map(take, dict.fromkeys(request.run.pair.key)), return_exceptions=True)
        if isinstance(last, BaseException):
            raise last
        return [*(each for each in prefill if isinstance(each, Served)), last]  # The prefill instance may run no kvferry.

    async def check(self, audit: Audit, *, judges_prefill: bool = False) -> None:
        """Judge the KV that the request was decoded from. If that is wrong, or on request, judge the prefill instance's too."""
        first, last = audit.served[0], audit.served[-1]
        # SGLang's decode instances cannot compute a prompt.
        audit.verdict = await self._compare(audit, last, first.target if last.target.is_sglang else last.target)
        culprit = last
        if first is not last and (audit.verdict.first or judges_prefill):
            earlier = await self._compare(audit, first, first.target)
            if earlier.first or audit.verdict.outcome is Outcome.RIGHT:
                culprit, audit.verdict = first, earlier
        if audit.verdict.first:
            audit.finding = Finding(culprit, audit.verdict.first, audit.verdict.num_wrong)

    async def _compare(self, audit: Audit, served: Served, reference: Target) -> Verdict:
        """Compare with one recomputation, and if they differ, with a second, which also measures the noise."""
        sketch, noise = served.sketch, self._noise[reference.model]
        if sketch.obstacle:
            return Verdict(Outcome.UNTESTED, reason=sketch.obstacle)
        references, verdict = [], Verdict(Outcome.UNTESTED)
        for is_second in (False, True):
            try:
                again = await self._recompute(audit, reference, sketch.tokens, is_split=is_second)
            except KvferryError as error:
                return Verdict(Outcome.UNTESTED, reason=f"the prompt could not be recomputed: {error.what}")
            if again.obstacle or again.weights != sketch.weights:
                return Verdict(Outcome.UNTESTED, reason=again.obstacle or "the weights have changed since the request")
            if again.num_loaded and not is_second:  # It would be compared with a copy of itself.
                return Verdict(Outcome.UNTESTED, reason="the recomputation loaded KV, so another cache ignores cache_salt")
            references.append(again.parts)
            if is_second and (measured := await asyncio.to_thread(measure_max_error, *references)) is not None:
                if measured == math.inf:
                    return Verdict(Outcome.UNTESTED, reason="a recomputation is not finite")
                noise.append(measured)
            # The median keeps one freak result from hiding later faults.
            max_noise = max(noise[-1], statistics.median_low(noise)) if is_second and noise else 0.0
            num_reused = sketch.num_cached + sketch.num_loaded
            verdict = await asyncio.to_thread(judge, sketch.parts, references, max_noise, num_reused)
            if verdict.outcome is not Outcome.WRONG:
                break
        return verdict

    async def _recompute(self, audit: Audit, target: Target, tokens: Sequence[int], *, is_split: bool) -> Sketch:
        """Compute a prompt under a new salt, which no cache knows. With ``is_split``, its first half is computed separately."""
        salt = Tenant(audit.tenant[:64], secrets.token_hex(16)).vllm_salt
        audit.num_computed += len(tokens)
        if is_split:
            with contextlib.suppress(KvferryError):
                await target.run(Action.PRIME, tokens[: len(tokens) // 2 + 1], salt)
        return await target.collect(await target.run(Action.RECOMPUTE, tokens, salt))

    def _encode(self, order: Order) -> dict[str, Any]:
        return order.encode(self._get_key())
