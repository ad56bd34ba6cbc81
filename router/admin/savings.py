"""Adds up the prefill that caches have saved and that misses have cost. Pure.

The savings come from the counters of engines and sidecars, so they include the requests of other routers.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import replace
from enum import Enum

from kvferry.common.metrics import Metrics
from kvferry.node import NodeStatus
from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.control.fleet import Member
from kvferry.router.fleet.engine_cache import PromptTotals
from kvferry.router.misses.causes import Cause, Miss
from kvferry.stored import STORE_SOURCES, MissReason, NamespaceUse
from kvferry.types import Role

__all__ = ["Savings"]

_MAX_REPORTERS = 1 << 14
_MAX_NAMED = 3
_SOURCES = {
    "engine": "The engine's own prefix cache had them.",
    "memory": "The instance's store had them in host memory.",
    "disk": "The store restored them from its disk.",
    "peer": "The store read them from another instance.",
    "objects": "The store read them from the object store.",
}
_REQUEST_CAUSES = {cause.value: cause.description for cause in Cause}
# Only admins may learn that another tenant has sent a prompt, so metrics do not tell either.
_PUBLIC_CAUSES = {Cause.OTHER_TENANT.value: Cause.NEW_CONTENT.value}
_STORE_CAUSES = {
    MissReason.NEVER_STORED.value: "The store had not seen the prefix: it is new, has changed, or was evicted long ago.",
    MissReason.EVICTED.value: "The store had evicted the prefix.",
    MissReason.EXPIRED.value: "The prefix was unused for longer than the TTL.",
    MissReason.LAYOUT.value: "The prefix was stored with another memory layout.",
    MissReason.STALE_INDEX.value: "A peer no longer had the blocks that the directory listed.",
    MissReason.LEASE_LOST.value: "The blocks were dropped while they were being read.",
    MissReason.PEER_UNREACHABLE.value: "The peer that had the prefix was unreachable.",
}


class _Kind(Enum):
    """What a count of tokens stands for. The values of the misses are metric labels."""

    __hash__ = object.__hash__  # Enum's own is Python code.

    PROMPT = "prompt"
    SAVED = "saved"
    REQUEST_MISS = "router"
    STORE_MISS = "store"


_Counts = Counter[tuple[_Kind, str]]  # Tokens by their kind, and by source or cause.


class Savings:
    """Totals that only grow, although instances restart and leave. Tokens are priced once their model has been timed."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics
        self._tokens: _Counts = Counter()
        self._seconds: dict[tuple[_Kind, str], float] = defaultdict(float)
        self._unpriced: dict[str, _Counts] = defaultdict(Counter)  # By model.
        self._token_seconds: dict[str, float] = {}  # By model.
        self._reports: dict[Hashable, tuple[int, _Counts]] = {}  # Each reporter's last total, and what was counted of it.

    def add_miss(self, model: str, miss: Miss) -> None:
        """Count tokens that one of this router's requests had to compute."""
        key = _Kind.REQUEST_MISS, str(miss.cause)
        self._tokens[key] += miss.num_tokens
        self._unpriced[model][key] += miss.num_tokens

    def update(self, members: Sequence[Member]) -> None:
        """Add what the instances have counted since the last call, and update the metrics."""
        speeds: dict[str, list[float]] = defaultdict(list)
        for member in filter(_is_counted, members):
            model = member.model
            for reporter, totals in _read_totals(member):
                counts = Counter({(_Kind.SAVED, source): count for source, count in totals.saved.items()})
                counts[_Kind.PROMPT, ""] = totals.num_tokens
                self._add_report(model, reporter, totals.num_tokens, counts)
                speeds[model] += [totals.token_seconds] if totals.token_seconds else []
            for reporter, total, counts in _read_store_misses(member):
                self._add_report(model, reporter, total, counts)
        self._token_seconds |= {model: sum(each) / len(each) for model, each in speeds.items() if each}
        for model in self._unpriced.keys() & self._token_seconds.keys():
            for (kind, name), num_tokens in self._unpriced.pop(model).items():
                self._add_seconds(model, kind, name, num_tokens * self._token_seconds[model])
        gauge = self._metrics.gauge("fleet_predicted_hit_ratio")
        gauge.clear()
        for each in _predict(members)[0]:
            gauge.labels(f"{each.size_factor:g}").set(each.hit_ratio)

    def describe(self, members: Sequence[Member], *, is_admin: bool) -> pb.GetSavingsResponse:
        predictions, store_bytes = _predict(members)
        return pb.GetSavingsResponse(
            num_prompt_tokens=self._tokens[_Kind.PROMPT, ""],
            saved=[self._describe_share(_Kind.SAVED, [source], source, text) for source, text in _SOURCES.items()],
            request_misses=self._list_misses(_Kind.REQUEST_MISS, _REQUEST_CAUSES, {} if is_admin else _PUBLIC_CAUSES),
            store_misses=self._list_misses(_Kind.STORE_MISS, _STORE_CAUSES, {}),
            predictions=predictions,
            store_bytes=store_bytes,
            notes=_list_notes(members),
        )

    def _add_report(self, model: str, reporter: Hashable, total: int, counts: _Counts) -> None:
        """Add the growth of a reporter's counters. If its ``total`` has fallen, it has restarted."""
        last_total, before = self._reports.pop(reporter, (0, Counter()))
        before = before if total >= last_total else Counter()
        growth = counts - before
        # An estimated split can move tokens to another source, where they must not count again.
        num_left = sum(counts[key] - before[key] for key in counts | before if key[0] is _Kind.SAVED)
        for key in growth:
            if key[0] is _Kind.SAVED:
                growth[key] = max(0, min(growth[key], num_left))
                num_left -= growth[key]
        self._reports[reporter] = total, before + growth
        if len(self._reports) > _MAX_REPORTERS:
            del self._reports[next(iter(self._reports))]
        for (kind, name), num_tokens in (+growth).items():
            self._tokens[kind, name] += num_tokens
            self._unpriced[model][kind, name] += num_tokens
            if kind is _Kind.PROMPT:
                self._metrics.counter("fleet_prompt_tokens").labels(model).inc(num_tokens)
            elif kind is _Kind.SAVED:
                self._metrics.counter("fleet_saved_tokens").labels(model, name).inc(num_tokens)

    def _add_seconds(self, model: str, kind: _Kind, name: str, seconds: float) -> None:
        self._seconds[kind, name] += seconds
        if kind is _Kind.SAVED:
            self._metrics.counter("fleet_saved_seconds").labels(model, name).inc(seconds)
        elif kind is not _Kind.PROMPT:
            self._metrics.counter("fleet_lost_seconds").labels(model, kind.value, _PUBLIC_CAUSES.get(name, name)).inc(seconds)

    def _list_misses(self, wanted: _Kind, descriptions: Mapping[str, str], shown_as: Mapping[str, str]) -> list[pb.TokenShare]:
        groups: dict[str, list[str]] = defaultdict(list)
        for kind, cause in self._tokens:
            if kind is wanted:
                groups[shown_as.get(cause, cause)].append(cause)
        shares = (self._describe_share(wanted, causes, name, descriptions.get(name, "")) for name, causes in groups.items())
        return sorted(shares, key=lambda each: -each.num_tokens)

    def _describe_share(self, kind: _Kind, parts: Sequence[str], name: str, description: str) -> pb.TokenShare:
        num_tokens = sum(self._tokens[kind, each] for each in parts)
        seconds = sum(self._seconds.get((kind, each), 0.0) for each in parts) or (None if num_tokens else 0.0)
        return pb.TokenShare(name=name, description=description, num_tokens=num_tokens, seconds=seconds)


def _is_counted(member: Member) -> bool:
    """Return whether a member has responded, and is not a further host of an engine, whose pools repeat its lookups."""
    return not member.is_follower and not member.error


def _list_first_stores(member: Member) -> Iterator[tuple[Hashable, NodeStatus]]:
    """Yield the status of the first store of each of an instance's data-parallel engines, unless it only decodes."""
    if member.worker is None or member.worker.role is not Role.DECODE:
        for pool in (pool for engine in member.engines for pool in member.stores[engine][:1]):
            if pool.status:
                yield pool.status.info.address, pool.status


def _read_totals(member: Member) -> Iterator[tuple[Hashable, PromptTotals]]:
    """Yield the engine's counters or, if it has none, those of its stores, which cannot tell what the engine had cached."""
    cache, size = member.cache, member.block_tokens
    if cache is not None and cache.totals is not None:
        yield cache.totals.reporter, _split_stored(cache.totals, member)
    elif cache is None or cache.lacks_totals:
        for address, status in _list_first_stores(member):
            if (reuse := status.reuse) and reuse.num_blocks and size:
                saved = {source: count * size for source, count in zip(STORE_SOURCES, reuse.num_hit_blocks, strict=False)}
                yield address, PromptTotals("", reuse.num_blocks * size, saved, reuse.block_seconds / size)


def _split_stored(totals: PromptTotals, member: Member) -> PromptTotals:
    """Divide the hits whose tier the engine does not know, by the blocks that its stores have restored from each."""
    saved, remaining = Counter(totals.saved), totals.num_stored_tokens
    for _, status in _list_first_stores(member) if remaining else ():
        restored = {
            "disk": status.disk.restored if status.disk else 0,
            "peer": sum(each.blocks for each in status.reads),
            "objects": status.objects.restored if status.objects else 0,
        }
        for source, num_blocks in restored.items():
            num_tokens = min(remaining, num_blocks * member.block_tokens)
            saved[source] += num_tokens
            remaining -= num_tokens
    saved["memory"] += remaining
    return replace(totals, saved=saved, num_stored_tokens=0)


def _read_store_misses(member: Member) -> Iterator[tuple[Hashable, int, _Counts]]:
    """Yield, for each tenant of each store, its key, its lookups and its missed tokens."""
    for address, status in _list_first_stores(member):
        for use in status.namespaces if status.reuse and status.reuse.num_blocks else ():
            counts = Counter({(_Kind.STORE_MISS, each.reason.value): each.blocks * member.block_tokens for each in use.missed})
            yield (address, use.namespace), _count_lookups(use), counts


def _predict(members: Sequence[Member]) -> tuple[list[pb.SizePrediction], int]:
    """Return the stores' predicted hit ratios, weighted by their lookups, and the memory of the stores that have any."""
    hits, weights, store_bytes = defaultdict[float, float](float), Counter[float](), 0
    for member in filter(_is_counted, members):
        for _, status in _list_first_stores(member):
            weight = max(1, sum(map(_count_lookups, status.namespaces)))
            store_bytes += status.pool.total * member.block_bytes if status.predicted_hit_ratios else 0
            for each in status.predicted_hit_ratios:
                hits[each.size_factor] += weight * each.hit_ratio
                weights[each.size_factor] += weight
    return [pb.SizePrediction(size_factor=each, hit_ratio=hits[each] / weights[each]) for each in sorted(hits)], store_bytes


def _count_lookups(use: NamespaceUse) -> int:
    return use.found + sum(each.blocks for each in use.missed)


def _list_notes(members: Sequence[Member]) -> Iterator[str]:
    """Name the instances whose engines do not report their hits, with the remedy."""
    groups: dict[str, list[str]] = defaultdict(list)
    for member in filter(_is_counted, members):
        engines = [each.status.info.engine for each in member.pools if each.status and each.status.info.engine]
        if member.worker and member.worker.role is Role.DECODE:
            continue
        if member.cache is not None and member.cache.lacks_totals:
            groups[member.cache.lacks_totals].append(member.name)
        elif member.cache is None and engines:
            groups["Set engine_url on the sidecar, so that the router can read the engine's metrics."].append(member.name)
    for remedy, names in groups.items():
        listed = ", ".join(names[:_MAX_NAMED]) + (f" and {len(names) - _MAX_NAMED} more" if names[_MAX_NAMED:] else "")
        yield f"Hits in the engine's own cache are unknown for {listed}. {remedy}"
