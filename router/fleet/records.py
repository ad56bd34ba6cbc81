"""The entries of the instance registry, and their index by model and KV format. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum
from itertools import product

from kvferry.common.protocol.features import FeatureOff
from kvferry.errors import KvferryError
from kvferry.router.estimates.batch import Batch
from kvferry.router.estimates.caches import CacheReplay
from kvferry.router.estimates.engines import Backlog
from kvferry.router.fleet.instances import ANY_MODEL, Instance, KvFormat, Pair
from kvferry.types import Role


class PairState(Enum):
    NEW = "new"
    READY = "ready"
    FAILED = "failed"
    SUSPECT = "suspect"


@dataclass(slots=True)
class PairStatus:
    """A tracked pair. ``error`` says why it is not ready."""

    pair: Pair
    state: PairState = PairState.NEW
    error: KvferryError | None = None
    is_probing: bool = False
    retry_seconds: float = 0.0
    next_probe: float = -math.inf


@dataclass(frozen=True, slots=True)
class Incompatible:
    """Two instances of one model whose KV formats differ."""

    prefill: Instance
    decode: Instance
    error: KvferryError


@dataclass(frozen=True, slots=True)
class KnownModel:
    """A name that an instance has listed. Routers of other releases read this, so only add optional fields.

    Attributes:
        base: The model of which it is an alias or an adapter, or else the name itself.
        is_unloaded: Its instances have dropped it while they went on serving ``base``.
    """

    engine: str
    base: str
    is_unloaded: bool = False


@dataclass(slots=True, eq=False)
class Record:
    """The mutable state of one instance.

    Attributes:
        load: Requests in flight there. ``num_mirrored`` of them are those that other routers have reported.
        last_chosen: Sequence number of the last request that was routed there. Negative, in listing order, before the first.
        pairs: Its tracked pairs as the prefill side and as the decode side, by partner name.
        num_ranks: Its data-parallel ranks. ``load`` and ``backlog`` are sums over them.
        rejects_key: It refuses the key in ``--engine-api-key-file``. It stays ready, because clients may send their own.
        features_off: The optional features that it runs without. They do not affect its readiness.
        duty: The work that it mostly does, if its role is ``both``. It has had that since ``duty_since``.
        keeps_kv: False while its prefill responses name no KV to hand off.
        is_isolated: It has a duty but can take part in no hand-off, so it serves whole requests.
        cache: The prompts that it probably caches, if it computes prompts and the size of its cache is known.
        is_leaving: Its last response to a health check announced its shutdown.
    """

    instance: Instance
    is_ready: bool = False
    was_probed: bool = False
    load: int = 0
    last_chosen: int = 0
    cooldown_seconds: float = 0.0
    cooldown_until: float = -math.inf
    pairs: tuple[dict[str, PairStatus], dict[str, PairStatus]] = field(default_factory=lambda: ({}, {}))
    backlog: Backlog = field(default_factory=Backlog)
    num_ranks: int = 1
    rejects_key: bool = False
    features_off: tuple[FeatureOff, ...] = ()
    num_mirrored: int = 0
    batch: Batch = field(default_factory=Batch)
    duty: Role | None = None
    duty_since: float = -math.inf
    keeps_kv: bool = True
    is_isolated: bool = False
    cache: CacheReplay = field(default_factory=CacheReplay)
    is_leaving: bool = False

    @property
    def cache_fill(self) -> float:
        """The part of its prefix cache that prompts have filled, or 0 if its size is unknown."""
        return self.cache.measure_fill(self.backlog.kv.max_cached_tokens)

    @property
    def is_decoding(self) -> bool:
        """Whether it mostly decodes, by its duty or else by its role."""
        return (self.duty or self.instance.role).decodes

    @property
    def is_paused(self) -> bool:
        return self.cooldown_until == math.inf


class RecordIndex:
    """Records grouped by engine, model, side (0 for prefill, 1 for decode) and KV format."""

    def __init__(self) -> None:
        self.groups: dict[tuple[str, str, int], dict[KvFormat, dict[str, Record]]] = {}
        self._classes: dict[tuple[str, str], list[tuple[Iterable[Record], Iterable[Record]]]] = {}

    def update(self, record: Record, side: int, *, include: bool) -> None:
        instance = record.instance
        self._classes.clear()
        for model in instance.models:
            formats = self.groups.setdefault((instance.kv_format.engine, model, side), {})
            group = formats.setdefault(instance.kv_format, {})
            if include:
                group[instance.name] = record
            else:
                group.pop(instance.name, None)
            if not group:
                del formats[instance.kv_format]
            if not formats:
                del self.groups[instance.kv_format.engine, model, side]

    def find(self, engine: str, model: str, side: int) -> list[tuple[KvFormat, dict[str, Record]]]:
        return [item for name in dict.fromkeys((model, ANY_MODEL)) for item in self.groups.get((engine, name, side), {}).items()]

    def find_pairable(self, engine: str, model: str, side: int) -> list[tuple[KvFormat, dict[str, Record]]]:
        """Return what :meth:`find` does, without the instances that serve alone."""
        return [(kv_format, group) for kv_format, group in self.find(engine, model, side) if not kv_format.is_local]

    def find_classes(self, engine: str, model: str) -> list[tuple[Iterable[Record], Iterable[Record]]]:
        """Return the prefill and the decode records of each compatible combination of formats. The result is cached.

        The instances that serve alone form one more class, in which they are on both sides.
        """
        if (classes := self._classes.get((engine, model))) is None:
            pairs = product(self.find_pairable(engine, model, 0), self.find_pairable(engine, model, 1))
            classes = [(one.values(), other.values()) for (ours, one), (theirs, other) in pairs if not ours.find_mismatch(theirs)]
            alone: list[Record] = []
            for kv_format, group in self.find(engine, model, 1):
                if kv_format.is_local:
                    alone += group.values()
            if alone:
                classes.append((alone, alone))
            if (engine, model, 0) in self.groups or (engine, model, 1) in self.groups:  # A client can name any model.
                self._classes[engine, model] = classes
        return classes
