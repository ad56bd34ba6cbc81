"""Erases a tenant, some weights or everything on all sidecars, and follows their tiers until the bytes are gone.

One sidecar issues the floor and the others get its stamp. From then on they finish by themselves, so the router only reports.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from kvferry.common.protocol.extra_keys import may_have_extras
from kvferry.common.redact import redact
from kvferry.common.values import format_count
from kvferry.errors import InvalidRequestError, KvferryError, NotFoundError, PeerUnavailableError
from kvferry.keys import Fingerprint, Namespace, get_tenant, namespace_label
from kvferry.kvstore.disk.records import NO_TENANT, tenant_of
from kvferry.kvstore.order.floors import Scope
from kvferry.kvstore.order.messages import Erase, Erasure, TierErasure
from kvferry.kvstore.value_heads import VALUES_MODEL
from kvferry.proto import admin_pb2 as pb
from kvferry.proto.codec import api, rpc
from kvferry.router.admin.control.fleet import Fleet, Member, list_pools

_CALL_SECONDS = 15.0
_POLL_SECONDS = 0.25
_POLLS_PER_SECOND = 100
_PATIENCE_SECONDS = 3.0  # A problem that lasts this long is reported. The sidecar goes on trying.
_RESTART_SECONDS = 60.0  # How long a sidecar that stops during the scan of the bucket has to return.
_MAX_WEIGHTS = 64
_MAX_NAMED = 16
_AWAY = "it is stopped or unreachable, and erases its copies when it rejoins"
_BYPASSED = (
    "This command called the sidecars itself. Routers learn of the erase from them, and drop their request records within about "
    "10 s of reaching one. To wait for that, erase through a router, with its admin key."
)
_NO_SIDECAR = "the router does not know its sidecar"
# Pools of values have a digest too, one for each block size. These cover the powers of two from 4 KiB to 1 GiB.
_VALUE_DIGESTS = frozenset(Fingerprint(f"{VALUES_MODEL}{2**power}", "", "uint8").digest() for power in range(12, 31))


@dataclass(eq=False)
class _Sidecar:
    """One sidecar's part of an erase. ``problem`` is final once it ``has_ended``."""

    name: str
    control: str
    reports: dict[Scope, Erasure] = field(default_factory=dict)
    num_erased: dict[Scope, Counter[str]] = field(default_factory=dict)  # by tier
    problem: str = ""
    has_ended: bool = False
    is_away: bool = False
    healthy_at: float = field(default_factory=time.monotonic)
    num_scanned: int = 0
    last_counts: dict[Scope, Counter[str]] = field(default_factory=dict)

    @property
    def is_working(self) -> bool:
        """Whether it is still worth waiting for."""
        patience = _RESTART_SECONDS if self.is_away and self.num_scanned else _PATIENCE_SECONDS
        return not self.has_ended and (not self.problem or time.monotonic() - self.healthy_at <= patience)

    @property
    def tiers(self) -> Sequence[TierErasure]:
        """The progress of each tier in each scope."""
        return [tier for report in self.reports.values() for tier in report.tiers]

    async def call(self, fleet: Fleet, request: Erase) -> Erasure:
        report = await rpc.call(fleet.channels.to(self.control), api.ERASE, request, _CALL_SECONDS, self.name)
        self.reports[request.scope] = report
        by_tier = Counter[str]()
        for tier in report.tiers:
            by_tier[tier.tier] += tier.num_erased
            self.num_scanned = tier.num_scanned or self.num_scanned
        total = self.num_erased.setdefault(request.scope, Counter())
        last = self.last_counts.get(request.scope, Counter())
        for name, count in by_tier.items():
            # A restart, or another erase of the same scope, makes the sidecar count from zero again.
            total[name] += count - last[name] if count >= last[name] else count
        self.last_counts[request.scope] = by_tier
        self.is_away = False
        return report


async def erase(fleet: Fleet, request: pb.EraseCacheRequest, operation: pb.Operation) -> None:
    """Serve EraseCache. The operation fails, after doing all else, if any sidecar or tier may still have the data."""
    members = await fleet.select(fresh=True)
    what, scopes = _resolve(request, members)
    sidecars = await _erase_scopes(fleet, members, what, scopes, operation)
    _add_notes(operation, scopes, members, sidecars)
    if scopes[-1].tenant:
        _report_unknown_weights(operation, what, scopes[-1], members, sidecars)
    _note_engine_caches(operation, fleet, members)
    if fleet.erase_records is None and not scopes[-1].weights:
        operation.notes.append(_BYPASSED)


async def erase_weights(fleet: Fleet, members: Sequence[Member], digests: Iterable[str], operation: pb.Operation) -> None:
    """Erase the blocks of some weights as a part of another operation. Raises PeerUnavailableError."""
    await _erase_scopes(fleet, members, "the stores", [Scope(weights=digest) for digest in digests], operation)


async def _erase_scopes(
    fleet: Fleet, members: Sequence[Member], what: str, scopes: Sequence[Scope], operation: pb.Operation
) -> list[_Sidecar]:
    reachable_first = sorted(members, key=lambda member: member.error is not None)
    sidecars = [_Sidecar(member.name, member.pools[0].control.partition("#")[0]) for member in reachable_first if member.pools]
    try:
        issued = {scope: await _issue(fleet, sidecars, scope) for scope in scopes}
    except PeerUnavailableError:
        await _erase_records(fleet, scopes[-1])
        raise
    stamps = {scope: report.stamp for scope, report in issued.items()}
    # The issuer has waited for a complete directory, whereas ``members`` may be of one that had just restarted.
    last = issued[scopes[-1]]
    names = {sidecar.name for sidecar in sidecars}
    sidecars += (_Sidecar(peer.name, peer.control) for peer in last.reached if peer.name not in names)
    pause = max(_POLL_SECONDS, len(sidecars) / _POLLS_PER_SECOND)
    async with asyncio.TaskGroup() as group:
        records = group.create_task(_erase_records(fleet, scopes[-1]))
        running = {group.create_task(_follow(fleet, sidecar, sidecars, stamps, pause)) for sidecar in sidecars}
        while running:
            _show_progress(operation, f"erasing {what}", sidecars)
            _, running = await asyncio.wait(running, timeout=pause)
    sidecars += _list_unreached(fleet, members, sidecars)
    for sidecar in sidecars:
        num_blocks = sum(by_tier.total() for by_tier in sidecar.num_erased.values())
        operation.results.add(instance=sidecar.name, num_blocks=num_blocks, error=sidecar.problem)
    if problem := records.result():
        operation.results.add(instance="routers", error=redact(problem))
    if last.listing_error:
        operation.results.add(instance="directory", error=f"it cannot list all sidecars ({redact(last.listing_error)})")
    if unfinished := [result.instance for result in operation.results if result.error]:
        operation.error = f"not finished on {_join_some(unfinished)}"
    _show_progress(operation, f"{'partly erased' if unfinished else 'erased'} {what}", sidecars)
    return sidecars


async def _erase_records(fleet: Fleet, scope: Scope) -> str:
    return "" if scope.weights or fleet.erase_records is None else await fleet.erase_records(scope.tenant)


def _resolve(request: pb.EraseCacheRequest, members: Sequence[Member]) -> tuple[str, list[Scope]]:
    """Return the request's scopes, and a description that does not reveal its tenant. A tenant's own scope is the last."""
    if sum(map(bool, (request.tenant, request.no_tenant, request.model, request.weights, request.everything))) != 1:
        raise InvalidRequestError("give exactly one of tenant, no_tenant, model, weights and everything")
    if request.everything:
        return "everything", [Scope()]
    if request.tenant or request.no_tenant:
        tenant = Namespace(request.tenant)
        if get_tenant(tenant) != tenant:
            raise InvalidRequestError("tenant: one salt cannot be erased alone", hint="Give the name before ~.", field="tenant")
        if not tenant:
            return "the blocks without a tenant", [Scope(NO_TENANT)]
        # SGLang does not tell its HiCache whose request a page belongs to, so any page without a tenant may be this one's.
        digests = sorted({each.digest() for each in _list_fingerprints(members) if may_have_extras(each)})
        hicache = [Scope(NO_TENANT, digest) for digest in digests]
        return f"tenant {namespace_label(tenant)}", [*hicache, Scope(tenant_of(tenant))]
    digests = sorted({each.strip().lower() for each in request.weights} or _find_weights(request.model, members))
    if len(request.weights) > _MAX_WEIGHTS or not all(re.fullmatch("[0-9a-f]{16}", each) for each in digests):
        raise InvalidRequestError(f"weights: must be up to {_MAX_WEIGHTS} digests of 16 hex digits", field="weights")
    return f"weights {_join_some(digests)}", [Scope(weights=digest) for digest in digests]


def _list_fingerprints(members: Sequence[Member]) -> list[Fingerprint]:
    """Return the fingerprint of each pool's blocks, even if its worker has left."""
    return [pool.last_worker.fingerprint for _, pool in list_pools(members) if pool.last_worker]


def _find_weights(model: str, members: Sequence[Member]) -> set[str]:
    """Return the fingerprints under which the instances of a model store their blocks. Raises NotFoundError."""
    by_name: dict[str, set[str]] = {}
    for member, pool in list_pools(members):
        if pool in member.stores and (worker := pool.worker) is not None:
            is_engine = member.cache is not None or member.worker is not member.stores[0].worker
            for name in {worker.model} | (member.model_names if is_engine else set()):
                by_name.setdefault(name, set()).add(worker.fingerprint.digest())
    if model not in by_name:
        why = f"the models with a store are: {_join_some(sorted(by_name)) or 'none'}"
        hint = "For a model that is no longer served, give the digest of its weights."
        raise NotFoundError(f"no reachable instance stores KV of {model!r}", why=why, hint=hint, field="model")
    return by_name[model]


async def _issue(fleet: Fleet, sidecars: Sequence[_Sidecar], scope: Scope) -> Erasure:
    """Have the first sidecar that can do so issue a new floor, and return its report."""
    why = "none is known"
    for sidecar in sidecars:
        try:
            return await sidecar.call(fleet, Erase(scope))
        except KvferryError as error:
            why = f"{sidecar.name}: {error}"
    raise PeerUnavailableError("no sidecar has recorded the erase", why=why, hint="Repeat it once a sidecar is running.")


async def _follow(
    fleet: Fleet, sidecar: _Sidecar, sidecars: Sequence[_Sidecar], stamps: Mapping[Scope, int], pause: float
) -> None:
    """Poll a sidecar until it is done, or all are done or stuck. Another one may yet do its work in the bucket."""
    sidecar.healthy_at = time.monotonic()
    while not await _poll(fleet, sidecar, stamps):
        if not sidecar.problem:
            sidecar.healthy_at = time.monotonic()
        elif not any(each.is_working for each in sidecars):
            break
        await asyncio.sleep(pause)
    sidecar.has_ended = True


async def _poll(fleet: Fleet, sidecar: _Sidecar, stamps: Mapping[Scope, int]) -> bool:
    """Update a sidecar's state, and return whether that is final. It has no problem while any tier makes progress."""
    try:
        for scope, stamp in stamps.items():
            report = await sidecar.call(fleet, Erase(scope, stamp, is_poll=scope in sidecar.reports))
            if report.stamp < stamp:  # It has restarted, and knows only an earlier erase.
                await sidecar.call(fleet, Erase(scope, stamp))
    except KvferryError as error:
        if isinstance(error, NotFoundError):
            sidecar.reports.clear()
        sidecar.is_away = True
        sidecar.control = fleet.list_targets().get(sidecar.name, sidecar.control)  # It may return at another address.
        sidecar.problem = f"{_AWAY} ({redact(error.why or error.what)})"
        return False
    unfinished = [tier for tier in sidecar.tiers if not tier.is_done]
    problems = dict.fromkeys(f"{tier.tier}: {redact(tier.problem)}" for tier in unfinished if tier.problem)
    # Free memory waits for memory, and reports if that is stuck.
    is_stuck = all(tier.problem for tier in unfinished if tier.tier != "memory")
    sidecar.problem = "; ".join(problems) if is_stuck else ""
    return not unfinished


def _list_unreached(fleet: Fleet, members: Sequence[Member], sidecars: Sequence[_Sidecar]) -> list[_Sidecar]:
    problems = {member.name: _NO_SIDECAR for member in members}
    problems |= dict.fromkeys(fleet.list_unannounced(), _NO_SIDECAR)
    problems |= dict.fromkeys(fleet.list_departed(), _AWAY)
    for sidecar in sidecars:
        for report in sidecar.reports.values():
            problems |= dict.fromkeys(report.absent, _AWAY)
    names = problems.keys() - {sidecar.name for sidecar in sidecars}
    return [_Sidecar(name, "", problem=problems[name], has_ended=True) for name in sorted(names)]


def _show_progress(operation: pb.Operation, state: str, sidecars: Sequence[_Sidecar]) -> None:
    erased = Counter[str]()
    awaited = Counter[str]()  # The blocks that each unfinished tier has left.
    for sidecar in sidecars:
        erased = sum(sidecar.num_erased.values(), erased)
        for tier in sidecar.tiers:
            if not tier.is_done and not sidecar.has_ended:
                awaited[tier.tier] += tier.num_left
    num_done = sum(sidecar.has_ended and not sidecar.problem for sidecar in sidecars)
    operation.num_blocks_done = erased.total()
    summary = f"{state}: {num_done} of {format_count(len(sidecars), 'sidecar')} done, {_format_blocks(erased)}"
    tiers = [f"{tier} ({format_count(count, 'block')} to check)" if count else tier for tier, count in sorted(awaited.items())]
    operation.summary = f"{summary}; waiting for {', '.join(tiers)}" if tiers else summary
    num_scanned = max((sidecar.num_scanned for sidecar in sidecars), default=0)
    if "object store" in awaited and num_scanned:
        operation.summary += f" ({format_count(num_scanned, 'object')} scanned)"


def _add_notes(operation: pb.Operation, scopes: Sequence[Scope], members: Sequence[Member], sidecars: Sequence[_Sidecar]) -> None:
    """Name what may hold the same data, but lies outside the scopes."""
    unattributed = Counter[str]()
    stored_weights = set[str]()
    warnings = set[str]()
    for sidecar in sidecars:
        report = sidecar.reports.get(scopes[-1])  # Those for the other scopes count the same blocks.
        for tier in report.tiers if report else ():
            if tier.tier == "object store":  # The sidecars share it, and each one that sweeps it counts all of it.
                unattributed[tier.tier] = max(unattributed[tier.tier], tier.num_unattributed)
            else:
                unattributed[tier.tier] += tier.num_unattributed
            stored_weights.update(tier.stored_weights)
            warnings.add(redact(tier.note))
    operation.notes.extend(sorted(warnings - {""}))
    operation.num_blocks_unattributed = unattributed.total()
    if scopes[-1].tenant and not operation.num_blocks_done and not operation.error:
        operation.notes.append(
            "Found no blocks of this tenant. If you expected some, check its name. For the Mooncake API, that is "
            "KVFERRY_MOONCAKE_NAMESPACE, not tenant_id."
        )
    if unattributed.total() and scopes[-1].weights:
        operation.notes.append(f"Kept {_format_blocks(unattributed)} whose weights their files do not identify.")
    elif unattributed.total():
        operation.notes.append(
            f"Kept {_format_blocks(unattributed)} without a tenant: of requests that named none, or of an earlier release. "
            "`kvferry blocks erase --no-tenant` erases them."
        )
    served = {pool.worker.fingerprint.digest() for _, pool in list_pools(members) if pool.worker}
    if scopes[-1].weights and (others := stored_weights - served - _VALUE_DIGESTS - {scope.weights for scope in scopes}):
        operation.notes.append(
            f"Kept the blocks of weights that no instance serves: {_join_some(sorted(others))}. They may be earlier checkpoints "
            "or formats of the same model, or the data of other models or clients. `kvferry blocks erase --weights` erases them."
        )


def _report_unknown_weights(
    operation: pb.Operation, what: str, scope: Scope, members: Sequence[Member], sidecars: Sequence[_Sidecar]
) -> None:
    """Fail the erase of a tenant if blocks without a tenant are left whose engine is unknown, and may have been SGLang.

    They are not erased, because they may also be a client's values.
    """
    unknown = set[str]()
    for sidecar in sidecars:
        report = sidecar.reports.get(scope)
        for tier in report.tiers if report else ():
            unknown.update(tier.stored_weights)
    unknown -= _VALUE_DIGESTS | {each.digest() for each in _list_fingerprints(members)}
    if unknown:
        problem = "no instance serves them, and their blocks without a tenant may be this tenant's pages of SGLang's HiCache"
        operation.results.add(instance=f"weights {_join_some(sorted(unknown))}", error=problem)
        operation.error = operation.error or "blocks without a tenant may be this tenant's"
        _show_progress(operation, f"partly erased {what}", sidecars)


def _note_engine_caches(operation: pb.Operation, fleet: Fleet, members: Sequence[Member]) -> None:
    engines = {member.name for member, pool in list_pools(members) if pool.status and pool.status.engine_managed}
    engines |= {member.name for member in members if member.cache is not None}
    engines |= set(fleet.list_unannounced()) - set(fleet.list_departed())
    if engines:
        operation.notes.append(
            f"The engines of {_join_some(sorted(engines))} keep their own prefix caches and hand-off buffers. Restart them, with "
            "their sidecars, to clear those. vLLM's /reset_prefix_cache and SGLang's /flush_cache end all tenants' hits there, "
            "but leave the bytes."
        )


def _format_blocks(by_tier: Counter[str]) -> str:
    parts = ", ".join(f"{tier} {count}" for tier, count in sorted(by_tier.items()) if count)
    return format_count(by_tier.total(), "block") + (f" ({parts})" if parts else "")


def _join_some(names: Sequence[str]) -> str:
    return ", ".join(names[:_MAX_NAMED]) + (f" and {len(names) - _MAX_NAMED} more" if len(names) > _MAX_NAMED else "")
