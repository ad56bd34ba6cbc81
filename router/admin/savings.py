"""Adds up the prefill that caches have saved and that misses have cost.

The savings come from the counters of engines and sidecars, so they include the requests of other routers.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace

from kvferry.common.metrics import Metrics
from kvferry.keys import namespace_label
from kvferry.node import NodeStatus
from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.control.fleet import Member
from kvferry.router.admin.latency import add_totals
from kvferry.router.admin.token_ledger import (
    MICROSECONDS,
    PROMPT,
    REQUEST_MISS,
    SAVED,
    STORE_MISS,
    Counts,
    ModelTotals,
    Reading,
    TokenLedger,
)
from kvferry.router.fleet.engine_cache import PromptTotals
from kvferry.router.misses.causes import Cause, Miss
from kvferry.router.shared.state import DAY, SharedState
from kvferry.stored import STORE_SOURCES, MissReason, NamespaceUse
from kvferry.types import Role

_RETENTION_SECONDS = 30 * DAY
_MAX_ROUTERS = 1024
_MAX_REPORTERS = 1 << 14
_MAX_NAMED = 3
_MAX_MARKS = 10
_READINGS_PER_STEP = 256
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

FindTotals = Callable[[str], PromptTotals | None]


class Savings:
    """Totals that only grow, although instances and routers restart.

    Tokens without a measured time are priced once their model has been timed.
    ``find_totals`` returns the counters of an instance whose engine has no cache of its own.
    """

    def __init__(self, metrics: Metrics, shared: SharedState | None = None, find_totals: FindTotals = lambda _: None) -> None:
        self._find_totals = find_totals
        self._metrics = metrics
        self._shared = shared or SharedState()
        self._ledgers = self._shared.add_topic("savings", TokenLedger, _RETENTION_SECONDS, 1)
        self._misses = self._shared.add_topic("misses", dict[str, Counts], _RETENTION_SECONDS, _MAX_ROUTERS)  # By router.
        # In the stored format of "misses", every count is of tokens.
        self._timed_misses = self._shared.add_topic("timed-misses", dict[str, Counts], _RETENTION_SECONDS, _MAX_ROUTERS)
        self._own_misses: dict[str, Counts] = {}  # By model.
        self._own_timed_misses: dict[str, Counts] = {}
        self._marks: deque[tuple[float, Counts]] = deque(maxlen=_MAX_MARKS)  # Times, and the tokens counted by then.
        self._readings: dict[str, Reading] = {}  # Those that the next update adds, by reporter.
        self._speeds: dict[str, list[float]] = defaultdict(list)  # Likewise, by model.
        self._last_totals: dict[str, int] = {}  # By reporter.
        self._exported: dict[tuple[str, ...], float] = {}  # By metric and labels.
        self._has_new_misses = False

    def add_miss(self, model: str, miss: Miss, seconds: float | None = None) -> None:
        """Count tokens that this router's requests had to compute, and the ``seconds`` that took if they were measured."""
        counts = {(REQUEST_MISS, str(miss.cause)): miss.num_tokens}
        if seconds is None:
            add_totals(self._own_misses.setdefault(model, {}), counts)
            self._misses.put(self._shared.router_id, self._own_misses)
        else:
            counts[MICROSECONDS, str(miss.cause)] = round(seconds * 1e6)
            add_totals(self._own_timed_misses.setdefault(model, {}), counts)
            self._timed_misses.put(self._shared.router_id, self._own_timed_misses)
        self._has_new_misses = True

    def mark(self, now: float) -> None:
        """Remember the present totals. What has been added since the oldest of the last few marks counts as recent."""
        self._marks.append((now, self._sum_models().tokens))

    def update(self, members: Sequence[Member]) -> None:
        """Add what the instances have counted since the last call, and update the metrics."""
        self.read(members)
        list(self.add_readings())
        self.export_predictions(members)

    def read(self, members: Sequence[Member]) -> None:
        """Take the counters of some instances, for :meth:`add_readings`."""
        for member in filter(_is_counted, members):
            model = member.model
            for reporter, totals in _read_totals(member, self._find_totals):
                counts = {(SAVED, source): count for source, count in totals.saved.items() if count}
                counts[PROMPT, ""] = totals.num_tokens
                time = 0.0 if totals.read_at is None else self._shared.to_fleet_time(totals.read_at)
                self._readings[reporter] = Reading(reporter, model, totals.num_tokens, counts, time)
                if totals.token_seconds:
                    self._speeds[model].append(totals.token_seconds)
            for reporter, total, counts in _read_store_misses(member):
                self._readings[reporter] = Reading(reporter, model, total, counts)

    def add_readings(self) -> Iterator[None]:
        """Add those counters and all routers' misses to the totals, and update the metrics. It yields between short steps."""
        readings = [*self._readings.values(), *self._read_request_misses()]
        self._readings.clear()
        self._has_new_misses = False
        ledger = self._get_ledger()
        progress = ledger.count_progress()
        for number, reading in enumerate(readings, 1):
            ledger.add(reading, self._last_totals.pop(reading.reporter, 0))
            self._last_totals[reading.reporter] = reading.total
            if len(self._last_totals) > _MAX_REPORTERS:
                del self._last_totals[next(iter(self._last_totals))]
            if number % _READINGS_PER_STEP == 0:
                yield
        for model, totals in ledger.models.items():
            if speeds := self._speeds.get(model):
                totals.token_seconds = sum(speeds) / len(speeds)
            totals.price()
            self._export(model, totals)
        self._speeds.clear()
        if ledger.count_progress() > progress:
            self._ledgers.put("", ledger, version=ledger.count_progress())

    def export_predictions(self, members: Sequence[Member]) -> None:
        gauge = self._metrics.gauge("fleet_predicted_hit_ratio")
        gauge.clear()
        for each in _predict(members)[0]:
            gauge.labels(f"{each.size_factor:g}").set(each.hit_ratio)

    def describe(self, members: Sequence[Member], *, is_admin: bool) -> pb.GetSavingsResponse:
        if self._has_new_misses:
            list(self.add_readings())
        predictions, store_bytes = _predict(members)
        totals = self._sum_models()
        return pb.GetSavingsResponse(
            num_prompt_tokens=totals.tokens.get((PROMPT, ""), 0),
            saved=[_describe_share(totals, SAVED, [source], source, text) for source, text in _SOURCES.items()],
            request_misses=_list_misses(totals, REQUEST_MISS, _REQUEST_CAUSES, {} if is_admin else _PUBLIC_CAUSES),
            store_misses=_list_misses(totals, STORE_MISS, _STORE_CAUSES, {}),
            predictions=predictions,
            store_bytes=store_bytes,
            notes=_list_notes(members),
        )

    def describe_recent(self, now: float) -> pb.RecentHits:
        if not self._marks:
            return pb.RecentHits()
        since, earlier = self._marks[0]
        growth = Counter(self._sum_models().tokens) - Counter(earlier)
        saved = {source: growth[SAVED, source] for source in _SOURCES}
        return pb.RecentHits(seconds=now - since, num_prompt_tokens=growth[PROMPT, ""], saved_tokens=saved)

    def count_misses(self) -> dict[str, Counter[str]]:
        """Return the tokens that the requests of all routers had to compute, by model and cause."""
        totals = defaultdict[str, Counter[str]](Counter)
        for reading in self._read_request_misses():
            for (kind, cause), num_tokens in reading.counts.items():
                if kind == REQUEST_MISS:
                    totals[reading.model][cause] += num_tokens
        return totals

    def _sum_models(self) -> ModelTotals:
        totals = ModelTotals()
        for each in self._get_ledger().models.values():
            add_totals(totals.tokens, each.tokens)
            add_totals(totals.seconds, each.seconds)
        return totals

    def _get_ledger(self) -> TokenLedger:
        return self._ledgers.get("") or TokenLedger()

    def _read_request_misses(self) -> Iterator[Reading]:
        for prefix, topic in (("", self._misses), ("timed ", self._timed_misses)):
            for router, models in topic.read().items():
                for model, counts in models.items():
                    yield Reading(f"{prefix}{router} {model}", model, sum(counts.values()), counts)

    def _export(self, model: str, totals: ModelTotals) -> None:
        """Raise the counters to a model's totals. In another router's ledger, one of those can briefly be lower."""
        values: dict[tuple[str, ...], float] = defaultdict(float)
        for (kind, name), num_tokens in totals.tokens.items():
            if kind == PROMPT:
                values["fleet_prompt_tokens", model] = num_tokens
            elif kind == SAVED:
                values["fleet_saved_tokens", model, name] = num_tokens
        for (kind, name), seconds in totals.seconds.items():
            if kind == SAVED:
                values["fleet_saved_seconds", model, name] = seconds
            elif kind != PROMPT:
                values["fleet_lost_seconds", model, kind, _PUBLIC_CAUSES.get(name, name)] += seconds
        for series, value in values.items():
            if (growth := value - self._exported.get(series, 0.0)) > 0:
                self._metrics.counter(series[0]).labels(*series[1:]).inc(growth)
                self._exported[series] = value


def _list_misses(
    totals: ModelTotals, wanted: str, descriptions: Mapping[str, str], shown_as: Mapping[str, str]
) -> list[pb.TokenShare]:
    groups: dict[str, list[str]] = defaultdict(list)
    for kind, cause in sorted(totals.tokens):
        if kind == wanted:
            groups[shown_as.get(cause, cause)].append(cause)
    shares = (_describe_share(totals, wanted, causes, name, descriptions.get(name, "")) for name, causes in groups.items())
    return sorted(shares, key=lambda each: -each.num_tokens)


def _describe_share(totals: ModelTotals, kind: str, parts: Sequence[str], name: str, description: str) -> pb.TokenShare:
    num_tokens = sum(totals.tokens.get((kind, each), 0) for each in parts)
    seconds = sum(totals.seconds.get((kind, each), 0.0) for each in parts) or (None if num_tokens else 0.0)
    return pb.TokenShare(name=name, description=description, num_tokens=num_tokens, seconds=seconds)


def _is_counted(member: Member) -> bool:
    """Return whether a member has responded, and is not a further host of an engine, whose pools repeat its lookups."""
    return not member.is_follower and not member.error


def _list_first_stores(member: Member) -> Iterator[tuple[str, NodeStatus]]:
    """Yield the status of the first store of each of an instance's data-parallel engines, unless it only decodes."""
    if member.worker is None or member.worker.role is not Role.DECODE:
        for pool in (pool for engine in member.engines for pool in member.stores[engine][:1]):
            if pool.status:
                yield str(pool.status.info.address), pool.status


def _read_totals(member: Member, find_totals: FindTotals) -> Iterator[tuple[str, PromptTotals]]:
    """Yield the engine's counters or, if it has none, those of its stores, which cannot tell what the engine had cached."""
    cache = member.cache
    size = member.block_tokens
    totals = find_totals(member.name) if cache is None else cache.totals
    if totals is not None:
        yield totals.reporter, _split_stored(totals, member)
    elif cache is None or cache.lacks_totals:
        for address, status in _list_first_stores(member):
            if (reuse := status.reuse) and reuse.num_blocks and size:
                saved = {source: count * size for source, count in zip(STORE_SOURCES, reuse.num_hit_blocks, strict=False)}
                yield address, PromptTotals("", reuse.num_blocks * size, saved, reuse.block_seconds / size)


def _split_stored(totals: PromptTotals, member: Member) -> PromptTotals:
    """Divide the hits whose tier the engine does not know, by the blocks that its stores have restored from each."""
    saved = Counter(totals.saved)
    remaining = totals.num_stored_tokens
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


def _read_store_misses(member: Member) -> Iterator[tuple[str, int, Counts]]:
    """Yield, for each tenant of each store, its key, its lookups and its missed tokens."""
    for address, status in _list_first_stores(member):
        serves_engine = member.is_reference or (status.reuse and status.reuse.num_blocks)
        for use in status.namespaces if serves_engine else ():
            counts = {(STORE_MISS, each.reason.value): each.blocks * member.block_tokens for each in use.missed}
            yield f"{address} {namespace_label(use.namespace)}", _count_lookups(use), counts


def _predict(members: Sequence[Member]) -> tuple[list[pb.SizePrediction], int]:
    """Return the stores' predicted hit ratios, weighted by their lookups, and the memory of the stores that have any."""
    hits = defaultdict[float, float](float)
    weights = Counter[float]()
    store_bytes = 0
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
        elif member.cache is None and any(not each.url for each in engines):
            groups["Set engine_url on the sidecar, so that the router can read the engine's metrics."].append(member.name)
    for remedy, names in groups.items():
        listed = ", ".join(names[:_MAX_NAMED]) + (f" and {len(names) - _MAX_NAMED} more" if names[_MAX_NAMED:] else "")
        yield f"Hits in the engine's own cache are unknown for {listed}. {remedy}"
