"""Audits a request that has been served: compares its copies of KV with their sources, and its KV with a recomputation."""

from __future__ import annotations

import asyncio
import hashlib
import math
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from kvferry.common.protocol.audits import HANDOFF, VERSION, Action, Order, Sketch
from kvferry.common.protocol.copies import compare_copy
from kvferry.common.protocol.sketches import Outcome, Part, Verdict, WrongPage, combine_verdicts
from kvferry.errors import ConfigError, NotFoundError
from kvferry.router.audit.engines import Target
from kvferry.router.audit.recompute import Recomputer
from kvferry.router.backends.proxy.backend import ProxyBackend
from kvferry.router.backends.proxy.marks import Mark
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.request import ProxyRequest
from kvferry.router.fleet.instances import Pair

_FIRST_TOKEN = "first token"  # noqa: S105


@dataclass(frozen=True, slots=True)
class Served:
    """A prompt's KV on one instance."""

    target: Target
    sketch: Sketch


@dataclass(frozen=True, slots=True)
class Finding:
    """The first wrong page, on the first instance that had wrong KV. The page's error is 0 if digests have found it.

    Attributes:
        is_disputed: Whether the hand-off was exact, but its two instances compute different KV.
        is_instance_faulty: Whether the instance has computed the KV itself, and others have confirmed that it is wrong.
    """

    served: Served
    page: WrongPage
    num_wrong: int
    detail: str = ""
    is_disputed: bool = False
    is_instance_faulty: bool = False

    @property
    def source(self) -> str:
        if self.is_disputed:
            return "computation"
        page = self.page
        sketch = self.served.sketch
        if not page.error:  # Its block may start with cached tokens, but digests cover only loaded ones.
            return sketch.source
        return sketch.find_source(len(sketch.tokens) if page.part.is_state else page.first_token)

    def __str__(self) -> str:
        page = self.page
        part = self.page.part
        name = self.served.target.name
        if part.tensor == _FIRST_TOKEN:
            return f"{name}: {self.detail}; source: {self.source}"
        place = part.tensor if part.is_state else f"{part.tensor} of head {page.head}"
        what = f"{name}, rank {part.rank}, {part.layer}, block {page.block} ({place}) {self._describe_error()}"
        count = str(self.num_wrong) if page.error else f"at least {self.num_wrong}"  # Digests sum a block's layers.
        return "; ".join(filter(None, (what, f"source: {self.source}", f"wrong pages: {count}", self.detail)))

    def _describe_error(self) -> str:
        if self.page.is_zero:
            return "is zero"
        if self.page.error == math.inf:
            return "is not finite"
        return f"is off by {self.page.error:.0%}" if self.page.error else "is damaged"


@dataclass(slots=True)
class Audit:
    """One request's audit.

    Attributes:
        served: Its KV on the prefill instance, if it had one, and then on the instance that decoded.
        num_computed: The tokens that were computed for the audit.
        earlier: The sketches of all requests that can have stored the KV which this one loaded, if those are known.
        reference: The instance that recomputes the prompt if none of ``served`` can.
        wants_second_opinion: Whether a second SGLang prefill instance recomputes it too. A difference does not show which of
            the two is wrong, so the caller must not act on it.
    """

    tenant: str
    served: list[Served] = field(default_factory=list)
    verdict: Verdict = field(default_factory=lambda: Verdict(Outcome.UNTESTED))
    finding: Finding | None = None
    num_computed: int = 0
    earlier: list[Sketch] = field(default_factory=list)
    reference: Target | None = None
    wants_second_opinion: bool = False


class Auditor:
    """Runs audits, and keeps nothing between them. ``get_key`` returns the key that signs the orders."""

    def __init__(self, backends: Sequence[ProxyBackend[Any]], get_key: Callable[[], str]) -> None:
        self.backends = backends
        self._get_key = get_key

    def require_key(self) -> None:
        """Raise ConfigError if the router cannot sign orders."""
        if not self._get_key():
            hint = "Give it and the engines the same secret in KVFERRY_AUDIT_KEY."
            raise ConfigError("the router cannot audit KV", why="it has neither KVFERRY_AUDIT_KEY nor --admin-key", hint=hint)

    def derive_key(self, purpose: str) -> bytes:
        """Return a secret that all routers share, and that does not reveal the audit key."""
        return hashlib.sha256(ascii((purpose, self._get_key())).encode()).digest()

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

        if request.run.position.pair is None:
            return []
        *prefill, last = await asyncio.gather(*map(take, dict.fromkeys(request.run.position.pair.key)), return_exceptions=True)
        if isinstance(last, BaseException):
            raise last
        return [*(each for each in prefill if isinstance(each, Served)), last]  # The prefill instance may run no kvferry.

    async def check(self, audit: Audit, *, judges_prefill: bool = False) -> None:
        """Set the audit's verdict, and its finding if there is a confirmed one.

        Copies are compared with their sources first. If none differs, the KV that the request was decoded from is compared with a
        recomputation. If that is wrong, or on request, the prefill instance's KV is too.
        """
        copies = {}
        for index, served in enumerate(audit.served):
            if served.sketch.num_loaded:
                senders = [each.sketch for each in audit.served[:index]]
                sources = senders if served.sketch.source == HANDOFF else audit.earlier
                copies[index] = await asyncio.to_thread(_judge_copy, served.sketch, sources)
                _note_finding(audit, served, copies[index])
        verdicts = list(copies.values())
        if audit.finding is None:
            exact = {index for index, copy in copies.items() if not copy.skipped}
            recomputer = Recomputer(audit.tenant)
            verdicts += await self._check_source(audit, recomputer, exact, judges_prefill=judges_prefill)
            audit.num_computed += recomputer.num_computed
        audit.verdict = combine_verdicts(verdicts)

    async def _check_source(
        self, audit: Audit, recomputer: Recomputer, exact: set[int], *, judges_prefill: bool
    ) -> list[Verdict]:
        """Return the recomputations' verdicts. ``exact`` has the indices of the instances whose copies were wholly compared."""
        first = audit.served[0]
        last = audit.served[-1]
        is_exact = len(audit.served) - 1 in exact
        if is_exact and not last.sketch.parts:
            return [Verdict(Outcome.RIGHT, skipped=("a recomputation (the number format is unknown)",))]
        verdict = await self._compare(audit, recomputer, last)
        is_disputed = is_exact and recomputer.is_disputed
        verdicts = [verdict if is_exact else _require_complete(verdict)]
        if first is not last and (verdict.first or judges_prefill):
            earlier = await self._compare(audit, recomputer, first)
            _note_finding(audit, first, earlier)
            verdicts.insert(0, earlier if 0 in exact else _require_complete(earlier))
        _note_finding(audit, last, verdict)
        if is_disputed and (finding := audit.finding) and finding.served is last and finding.source == HANDOFF:
            audit.finding = await self._arbitrate(audit, recomputer, finding)
        elif (finding := audit.finding) and finding.source == "computation" and not finding.detail:
            has_witness = len(self._list_computers(audit, finding.served)) > 1
            audit.finding = replace(finding, is_instance_faulty=has_witness)
        if audit.wants_second_opinion and verdict.outcome is Outcome.RIGHT and last.target.is_sglang:
            verdicts += await self._consult_peer(audit, recomputer)
        return verdicts

    async def _compare(self, audit: Audit, recomputer: Recomputer, served: Served) -> Verdict:
        targets = self._list_computers(audit, served)
        if not targets:
            return Verdict(Outcome.UNTESTED, reason="no instance can recompute the prompt")
        verdict = await recomputer.compare(served.sketch, targets[0], targets[1] if len(targets) > 1 else None)
        return replace(verdict, skipped=served.sketch.skipped + verdict.skipped)

    async def _arbitrate(self, audit: Audit, recomputer: Recomputer, finding: Finding) -> Finding:
        """Ask a third instance, if there is one, which end of an exact hand-off computes wrong KV."""
        sender = audit.served[0]
        receiver = finding.served.target
        detail = f"the hand-off was exact, but {finding.detail}"
        for arbiter in self._list_computers(audit, finding.served)[2:3]:
            verdict = await recomputer.compare(sender.sketch, arbiter, receiver)
            if verdict.first and not verdict.reason:  # A reason would say that the receiver has not confirmed it.
                finding = Finding(sender, verdict.first, verdict.num_wrong)
                finding = replace(finding, is_instance_faulty=finding.source == "computation")
                detail += f", and {arbiter.name} agrees with {receiver.name}"
            elif verdict.outcome is Outcome.RIGHT:
                finding = replace(finding, is_instance_faulty=True)
                detail += f", and {arbiter.name} agrees with {sender.target.name}"
        return replace(finding, detail=detail, is_disputed=True)

    async def _consult_peer(self, audit: Audit, recomputer: Recomputer) -> list[Verdict]:
        """An SGLang prefill instance has only been compared with itself. Return another's verdict, unless that agrees."""
        first = audit.served[0]
        targets = self._list_computers(audit, first)
        if len(targets) < 2:
            return []
        verdict = await recomputer.compare(first.sketch, targets[1], targets[0])
        _note_finding(audit, first, verdict)
        if verdict.outcome is Outcome.UNTESTED:
            return [Verdict(Outcome.RIGHT, skipped=(f"a second instance's recomputation ({verdict.reason})",))]
        return [verdict] if verdict.first else []

    def _list_computers(self, audit: Audit, served: Served) -> list[Target]:
        """Return the instances that can compute a prompt, starting with those that have served it."""
        named = [served.target, *(each.target for each in audit.served), audit.reference]
        targets: dict[str, Target] = {}
        for target in (*filter(None, named), *self._list_peers(served.target)):
            instance = target.monitor.instance
            if instance.role.prefills or not target.is_sglang:  # SGLang's decode instances cannot.
                targets.setdefault(instance.name, target)
        return list(targets.values())

    def _list_peers(self, target: Target) -> list[Target]:
        """Return the ready instances that could have computed the KV of ``target``, with the prefill instances first."""
        ours = target.monitor.instance
        try:
            backend = self.find_backend(ours.name)
        except NotFoundError:
            return []
        peers = []
        for name, monitor in backend.monitors.items():
            record = backend.registry.records.get(name)
            theirs = monitor.instance
            if (
                record
                and record.is_ready
                and target.model in theirs.models
                and not ours.kv_format.find_mismatch(theirs.kv_format)
            ):
                peers.append(replace(self.create_target(monitor, 0, target.model), credentials=target.credentials))
        return sorted(peers, key=lambda each: not each.monitor.instance.role.prefills)

    def _encode(self, order: Order) -> dict[str, Any]:
        return replace(order, version=VERSION).encode(self._get_key())


def estimate_handoff_seconds(served: Sequence[Served]) -> float:
    """Return the time that a hand-off added, from the engines' own waits. Use this if no sidecar has reported the transfer."""
    *prefills, decode = served
    seconds = decode.sketch.wait_seconds
    if prefills and decode.target.is_sglang:  # Its decode instance gets the request at once, and so also waits for the prefill.
        seconds -= prefills[0].sketch.wait_seconds
    return max(0.0, seconds)


def _judge_copy(sketch: Sketch, sources: Sequence[Sketch]) -> Verdict:
    """Compare digests. What they do not cover is ``skipped``, and left to the recomputation."""
    copy = compare_copy(sketch, sources)
    if copy.outcome is Outcome.WRONG:
        first = copy.first or _locate_first_token(sketch)
        return Verdict(Outcome.WRONG, reason=copy.reason, first=first, num_wrong=copy.num_wrong, num_exact=copy.num_tokens)
    skipped = () if copy.outcome is Outcome.RIGHT else (f"the bits from the {sketch.source} ({copy.reason})",)
    return Verdict(Outcome.RIGHT, num_exact=copy.num_tokens, skipped=skipped)


def _locate_first_token(sketch: Sketch) -> WrongPage:
    size = sketch.engine.block_tokens
    part = Part("", _FIRST_TOKEN, 0, 0, size, (), np.zeros((0, 0, 0), np.float32))
    return WrongPage(part, len(sketch.tokens) // size, 0, 0.0, is_zero=False)


def _require_complete(verdict: Verdict) -> Verdict:
    if verdict.outcome is Outcome.RIGHT and verdict.skipped:
        return replace(verdict, outcome=Outcome.UNTESTED, reason=f"the audit could not compare {', '.join(verdict.skipped)}")
    return verdict


def _note_finding(audit: Audit, served: Served, verdict: Verdict) -> None:
    if verdict.first and audit.finding is None:
        audit.finding = Finding(served, verdict.first, verdict.num_wrong, verdict.reason)
