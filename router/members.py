"""Who may serve: the nodes the directory lists, and which pairs of them have shown that a hand-off works. Pure.

A pair is a prefilling and a decoding worker of one model. It gets traffic only after a probe, a real hand-off, and loses
it when a call to one of its nodes fails, until another probe succeeds. Its states::

    NEW ── probe ok ──▶ READY ── a call failed ──▶ SUSPECT ── probe ok ──▶ READY
     └─ probe failed ─▶ FAILED ─ probe ok ─▶ READY    └─ probe failed ─▶ SUSPECT
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum

from kvferry.errors import FingerprintMismatchError, KvferryError, LayoutMismatchError
from kvferry.handoff import HandoffReport
from kvferry.keys import fingerprint_differences
from kvferry.layout import differences, render_differences
from kvferry.node import NodeInfo, WorkerInfo
from kvferry.types import NodeAddress, NodeId, Role

__all__ = ["Incompatible", "Member", "Membership", "Pair", "PairState", "PairStatus", "ReadyPairs"]

_FIRST_RETRY_SECONDS = 0.5
_LONGEST_RETRY_SECONDS = 5.0
# Workers start one after the other. A router begins to serve when each has had its chance, or so long after the first could.
_SETTLING_SECONDS = 60.0
# A model is known this long after its last worker went: longer than workers take to come back.
_REMEMBERED_SECONDS = 120.0


@dataclass(frozen=True, slots=True)
class Member:
    """A node whose worker is attached."""

    address: NodeAddress
    control: str
    worker: WorkerInfo


@dataclass(frozen=True, slots=True)
class Pair:
    """Two members, or one in both places, that can serve a request together."""

    prefill: Member
    decode: Member

    @property
    def model(self) -> str:
        return self.decode.worker.model

    @property
    def context(self) -> int:
        return min(self.prefill.worker.context, self.decode.worker.context)

    @property
    def most_tokens(self) -> float:
        """Of one request, for which there is room when the pools are empty. One that serves as both holds the prompt twice.

        The prefill worker needs none for the last one, which is the first of the answer.
        """
        if self.prefill.address == self.decode.address:
            return _room(self.decode, 2)
        return min(_room(self.decode), _room(self.prefill) + 1)

    def __str__(self) -> str:
        return f"{self.prefill.address} → {self.decode.address}"


def _room(member: Member, copies: int = 1) -> float:
    """Tokens that its pool can hold so many times; of one that has not said how large it is, any number."""
    layout = member.worker.layout
    return layout.blocks // copies * layout.block_tokens if layout.blocks else math.inf


class ReadyPairs:
    """Pairs of one model that serve, by each of their nodes: there are far fewer nodes than pairs."""

    def __init__(self, pairs: Iterable[Pair] = ()) -> None:
        self.by_prefill: dict[NodeAddress, dict[NodeAddress, Pair]] = {}
        self.by_decode: dict[NodeAddress, dict[NodeAddress, Pair]] = {}
        for pair in pairs:
            self.add(pair)

    def __bool__(self) -> bool:
        return bool(self.by_prefill)

    def add(self, pair: Pair) -> None:
        prefill, decode = pair.prefill.address, pair.decode.address
        self.by_prefill.setdefault(prefill, {})[decode] = pair
        self.by_decode.setdefault(decode, {})[prefill] = pair

    def discard(self, pair: Pair) -> None:
        prefill, decode = pair.prefill.address, pair.decode.address
        for index, one, other in ((self.by_prefill, prefill, decode), (self.by_decode, decode, prefill)):
            partners = index.get(one, {})
            partners.pop(other, None)
            if not partners:
                index.pop(one, None)

    def kinds(self) -> list[WorkerInfo]:
        """Of those among which there is a choice, one for each way to store a prompt: others have other keys for it."""
        prefills = [next(iter(pairs.values())).prefill.worker for pairs in self.by_prefill.values()]
        decodes = [next(iter(pairs.values())).decode.worker for pairs in self.by_decode.values()]
        workers = [worker for side in (prefills, decodes) if len(side) > 1 for worker in side]
        return list({(worker.fingerprint, worker.layout.block_tokens): worker for worker in workers}.values())

    def of(self, address: NodeAddress) -> list[Pair]:
        """Those that a node is in; twice where it is both of them."""
        return [*self.by_prefill.get(address, {}).values(), *self.by_decode.get(address, {}).values()]


@dataclass(frozen=True, slots=True)
class Incompatible:
    """Two members of one model name that cannot serve together, and why."""

    prefill: Member
    decode: Member
    error: KvferryError


class PairState(Enum):
    NEW = "new"
    READY = "ready"
    FAILED = "failed"
    SUSPECT = "suspect"


class _Event(Enum):
    PROBE_OK = "probe_ok"
    PROBE_FAILED = "probe_failed"
    CALL_FAILED = "call_failed"


_TRANSITIONS: dict[tuple[PairState, _Event], PairState] = {
    (PairState.NEW, _Event.PROBE_OK): PairState.READY,
    (PairState.NEW, _Event.PROBE_FAILED): PairState.FAILED,
    (PairState.NEW, _Event.CALL_FAILED): PairState.NEW,
    (PairState.READY, _Event.PROBE_OK): PairState.READY,
    (PairState.READY, _Event.PROBE_FAILED): PairState.SUSPECT,
    (PairState.READY, _Event.CALL_FAILED): PairState.SUSPECT,
    (PairState.FAILED, _Event.PROBE_OK): PairState.READY,
    (PairState.FAILED, _Event.PROBE_FAILED): PairState.FAILED,
    (PairState.FAILED, _Event.CALL_FAILED): PairState.FAILED,
    (PairState.SUSPECT, _Event.PROBE_OK): PairState.READY,
    (PairState.SUSPECT, _Event.PROBE_FAILED): PairState.SUSPECT,
    (PairState.SUSPECT, _Event.CALL_FAILED): PairState.SUSPECT,
}


@dataclass(frozen=True, slots=True)
class PairStatus:
    """One pair as it stands. ``report``: of the last probe that succeeded; ``error``: why it is not ready."""

    pair: Pair
    state: PairState
    report: HandoffReport | None
    error: KvferryError | None


@dataclass(slots=True)
class _Entry:
    state: PairState = PairState.NEW
    report: HandoffReport | None = None
    error: KvferryError | None = None
    probing: bool = False
    failures: int = 0
    next_probe: float = 0.0


@dataclass(slots=True)
class _Model:
    """``most_tokens``: of the roomiest pair of late that has served, which was there at ``roomiest_seen``."""

    worker: WorkerInfo
    seen: float
    served: bool = False
    most_tokens: float = 0.0
    roomiest_seen: float = 0.0


class Membership:
    """The router's picture of the cluster, fed with listings, probes and failed calls."""

    def __init__(self) -> None:
        self._listing: tuple[NodeInfo, ...] = ()
        self._nodes: tuple[NodeInfo, ...] = ()
        self._first_seen: dict[NodeAddress, int] = {}
        self._seen = 0
        self._pairs: dict[Pair, _Entry] = {}
        self._ready: dict[str, ReadyPairs] = {}  # by model
        self._unready: dict[Pair, _Entry] = {}
        self._left: dict[Pair, tuple[_Entry, float]] = {}  # that served, and since when they are not listed
        self._incompatible: tuple[Incompatible, ...] = ()
        self._settled = False
        self._serving_since: float | None = None
        self._workers: dict[str, WorkerInfo] = {}  # by model that is there, the one with the smallest context
        self._room: dict[str, float] = {}  # by model, the most tokens of a pair that is there and has served
        self._models: dict[str, _Model] = {}

    def observe(self, listing: Sequence[NodeInfo], now: float) -> None:
        """Take the directory's present listing. Pairs that are still there keep their state.

        One that served serves on if its nodes are soon listed again as they were: a directory that was away knows nobody first.
        """
        if tuple(listing) != self._listing:
            self._listing = tuple(listing)
            self._pair_up(listing, now)
        self._remember(now)
        self._settle(now)

    def _pair_up(self, listing: Sequence[NodeInfo], now: float) -> None:
        self._first_seen = {node.address: self._arrival(node.address) for node in listing}
        self._nodes = self._newest_lives(listing)
        # One that drains finishes what it has, and is in no pair: neither requests nor probes go there.
        there = [(node, node.worker) for node in self._nodes if node.worker is not None and not node.draining]
        serving = [(node, worker) for node, worker in there if worker.role is not Role.STORE]
        members = [Member(node.address, node.control, worker) for node, worker in serving]
        pairs: dict[Pair, _Entry] = {}
        incompatible = []
        for prefill, decode in _matches(members):
            error = _incompatibility(prefill, decode)
            if error is not None:
                incompatible.append(Incompatible(prefill, decode, error))
            else:
                pair = Pair(prefill, decode)
                left, since = self._left.get(pair, (None, now))
                pairs[pair] = self._pairs.get(pair) or (left if left and now - since <= _REMEMBERED_SECONDS else _Entry())
        served = {pair: (entry, now) for pair, entry in self._pairs.items() if entry.state is PairState.READY}
        listed = {node.address: None for node in self._nodes} | {member.address: member for member in members}
        self._left = {
            pair: (entry, since)
            for pair, (entry, since) in (self._left | served).items()
            if pair not in pairs
            and now - since <= _REMEMBERED_SECONDS
            and all(listed.get(member.address, member) == member for member in (pair.prefill, pair.decode))
        }
        self._pairs = pairs
        self._incompatible = tuple(incompatible)
        self._workers = {}
        for worker in [member.worker for member in members]:
            if worker.model not in self._workers or worker.context < self._workers[worker.model].context:
                self._workers[worker.model] = worker
        self._ready, self._unready, self._room = {}, {}, {}
        for pair, entry in pairs.items():
            self._file(pair, entry)
            if entry.report is not None:
                self._make_room(pair)

    def take_due(self, now: float, limit: int) -> list[Pair]:
        """At most ``limit`` pairs that are to be probed now; each is being probed from here until :meth:`probed`.

        First those by which nodes have their first chance: of many nodes, the pairs are many more. No node is in all of them: one
        that hangs would keep the others from theirs.
        """
        running = sum(entry.probing for entry in self._unready.values())
        busy = Counter(address for pair, entry in self._unready.items() if entry.probing for address in _nodes(pair))
        due = [(entry.next_probe, pair) for pair, entry in self._unready.items() if not entry.probing and entry.next_probe <= now]
        if not due or running >= limit:
            return []
        tried, first = self._tried() | busy.keys(), dict[Pair, None]()
        for _, pair in sorted(due, key=lambda item: item[0]):
            if tried.isdisjoint(_nodes(pair)):
                first[pair] = None
                tried |= _nodes(pair)
        others = sorted(due, key=lambda item: (_nodes(item[1]) <= tried, item[0]))
        taken: list[Pair] = []
        for pair in [*first, *(pair for _, pair in others if pair not in first)]:
            if len(taken) < limit - running and all(busy[address] < max(1, limit - 1) for address in _nodes(pair)):
                taken.append(pair)
                busy.update(_nodes(pair))
                self._pairs[pair].probing = True
        return taken

    def probed(self, pair: Pair, result: HandoffReport | KvferryError, now: float) -> bool:
        """A probe ended; whether that is news. One of a pair that is gone by now changes nothing."""
        entry = self._pairs.get(pair)
        if entry is None:
            return False
        entry.probing = False
        if isinstance(result, HandoffReport):
            self._move(pair, entry, _Event.PROBE_OK)
            entry.report, entry.error, entry.failures = result, None, 0
            self._models[pair.model].served = True
            self._make_room(pair)
            self._settle(now)
            return True
        news = entry.error is None or str(entry.error) != str(result)
        self._move(pair, entry, _Event.PROBE_FAILED)
        entry.error = result
        entry.next_probe = now + min(_LONGEST_RETRY_SECONDS, _FIRST_RETRY_SECONDS * 2**entry.failures)
        entry.failures = min(entry.failures + 1, 10)
        self._settle(now)
        return news

    def call_failed(self, address: NodeAddress, error: KvferryError, now: float) -> None:
        """A call to this life of a node failed: every pair it is in must prove itself again."""
        self._left = {
            pair: left for pair, left in self._left.items() if address not in (pair.prefill.address, pair.decode.address)
        }
        for ready in self._ready.values():
            for pair in ready.of(address):
                self.pair_failed(pair, error, now)

    def pair_failed(self, pair: Pair, error: KvferryError, now: float) -> None:
        """These two failed together, and it is not known which of them it was."""
        self._left.pop(pair, None)
        entry = self._pairs.get(pair)
        if entry is None:
            return
        if entry.state is PairState.READY:
            entry.error = error
            entry.next_probe = now
            entry.failures = 0
        self._move(pair, entry, _Event.CALL_FAILED)

    def ready(self, model: str) -> ReadyPairs:
        return self._ready.get(model) or ReadyPairs()

    def nodes(self) -> tuple[NodeInfo, ...]:
        """The newest life of each listed node."""
        return self._nodes

    def ready_nodes(self) -> set[NodeAddress]:
        """Those that do what they are there for: they are in a pair that serves, or only store blocks."""
        stores = [node for node in self._nodes if node.worker is not None and node.worker.role is Role.STORE]
        paired = {address for ready in self._ready.values() for address in (*ready.by_prefill, *ready.by_decode)}
        return paired | {node.address for node in stores}

    def are_stores(self) -> bool:
        """Whether all workers only store blocks: who computes has a router of its own."""
        return {node.worker.role for node in self._nodes if node.worker is not None} == {Role.STORE}

    def statuses(self) -> tuple[PairStatus, ...]:
        return tuple(PairStatus(pair, entry.state, entry.report, entry.error) for pair, entry in self._pairs.items())

    def incompatible(self) -> tuple[Incompatible, ...]:
        return self._incompatible

    def is_ready(self) -> bool:
        """A pair serves, and each node has had its chance once: from then on others may come, go and fail."""
        return self._settled and any(self._ready.values())

    def is_whole(self) -> bool:
        """Ready, and no pair is untested or known not to work. A suspect one is not counted: it was live and left."""
        return self.is_ready() and all(entry.state is PairState.SUSPECT for entry in self._unready.values())

    def waits_for(self) -> tuple[NodeInfo, ...]:
        """Listed nodes that are without a worker still, or again."""
        return tuple(node for node in self._nodes if node.worker is None and not node.draining)

    def models(self) -> tuple[str, ...]:
        """Names of the models that are announced, or were until lately."""
        return tuple(sorted(self._models))

    def worker(self, model: str) -> WorkerInfo | None:
        """A worker of the model, with the smallest context of all its workers; None for a model nobody serves."""
        known = self._models.get(model)
        return known.worker if known is not None else None

    def has_served(self, model: str) -> bool:
        """Whether a pair of this model was ready lately; such a model is waited for when its workers are away."""
        return model in self._models and self._models[model].served

    def most_tokens(self, model: str) -> float:
        """For how many tokens of one request a pair of this model has room that has served, there or lately: it may be away."""
        known = self._models.get(model)
        return known.most_tokens if known is not None else 0.0

    def check_invariants(self) -> None:
        """Raises AssertionError where the picture contradicts itself; for tests."""
        lives = {node.address for node in self._nodes}
        if len({address.node for address in lives}) != len(lives):
            raise AssertionError("two lives of one node count as present")
        for pair, entry in self._pairs.items():
            if not {pair.prefill.address, pair.decode.address} <= lives:
                raise AssertionError(f"{pair} has a node that is not listed")
            if entry.state is PairState.READY and (entry.report is None or entry.error is not None):
                raise AssertionError(f"{pair} is ready without a probe")
            if _incompatibility(pair.prefill, pair.decode) is not None:
                raise AssertionError(f"{pair} is incompatible")
            if (entry.state is PairState.READY) is (pair in self._unready):
                raise AssertionError(f"{pair} is not where its state says")
        ready = {pair for pair, entry in self._pairs.items() if entry.state is PairState.READY}
        for of_node in ("by_prefill", "by_decode"):
            indexed = [
                pair for each in self._ready.values() for some in getattr(each, of_node).values() for pair in some.values()
            ]
            if len(indexed) != len(ready) or set(indexed) != ready:
                raise AssertionError(f"the ready pairs {of_node} are others than those that are ready")

    def _tried(self) -> set[NodeAddress]:
        """Nodes that were in a pair that was probed."""
        return {address for pair, entry in self._pairs.items() if entry.state is not PairState.NEW for address in _nodes(pair)}

    def _settle(self, now: float) -> None:
        if self._settled or not any(self._ready.values()):
            return
        self._serving_since = now if self._serving_since is None else self._serving_since
        paired = {address for pair in self._pairs for address in _nodes(pair)}
        had_its_chance = paired <= self._tried() and not self.waits_for()
        self._settled = had_its_chance or now - self._serving_since >= _SETTLING_SECONDS

    def _move(self, pair: Pair, entry: _Entry, event: _Event) -> None:
        entry.state = _TRANSITIONS[entry.state, event]
        self._file(pair, entry)

    def _file(self, pair: Pair, entry: _Entry) -> None:
        """Put a pair where its state is looked for."""
        ready = self._ready.setdefault(pair.model, ReadyPairs())
        if entry.state is PairState.READY:
            ready.add(pair)
            self._unready.pop(pair, None)
        else:
            ready.discard(pair)
            self._unready[pair] = entry

    def _make_room(self, pair: Pair) -> None:
        self._room[pair.model] = max(self._room.get(pair.model, 0.0), pair.most_tokens)

    def _remember(self, now: float) -> None:
        for name, worker in self._workers.items():
            known = self._models.setdefault(name, _Model(worker, now))
            known.worker, known.seen = worker, now
        self._models = {name: model for name, model in self._models.items() if now - model.seen <= _REMEMBERED_SECONDS}
        for name, room in self._room.items():
            model = self._models[name]
            if room >= model.most_tokens or now - model.roomiest_seen > _REMEMBERED_SECONDS:
                model.most_tokens, model.roomiest_seen = room, now

    def _arrival(self, address: NodeAddress) -> int:
        if address in self._first_seen:
            return self._first_seen[address]
        self._seen += 1
        return self._seen

    def _newest_lives(self, listing: Iterable[NodeInfo]) -> tuple[NodeInfo, ...]:
        """Drop lives of a node that were there before another of its lives: their entries have just not expired yet."""
        newest: dict[NodeId, NodeInfo] = {}
        for node in listing:
            other = newest.get(node.address.node)
            if other is None or self._first_seen[other.address] < self._first_seen[node.address]:
                newest[node.address.node] = node
        return tuple(newest.values())


def _nodes(pair: Pair) -> set[NodeAddress]:
    return {pair.prefill.address, pair.decode.address}


def _matches(members: Sequence[Member]) -> Iterable[tuple[Member, Member]]:
    for prefill in members:
        for decode in members:
            if prefill.worker.role.prefills and decode.worker.role.decodes and prefill.worker.model == decode.worker.model:
                yield prefill, decode


def _incompatibility(prefill: Member, decode: Member) -> KvferryError | None:
    """Why pages of one cannot be used by the other. Block sizes may differ."""
    what = f"prefill worker {prefill.address} and decode worker {decode.address} are incompatible"
    wrong_model = fingerprint_differences(prefill.worker.fingerprint, decode.worker.fingerprint)
    if wrong_model:
        return FingerprintMismatchError(what, why=render_differences(wrong_model), hint="Serve the same model files with both.")
    wrong_layout = differences(prefill.worker.layout, decode.worker.layout)
    if wrong_layout:
        return LayoutMismatchError(what, why=render_differences(wrong_layout), hint="Start both with the same layout.")
    return None
