"""The inputs of the hardware model. Times are in seconds, and bandwidths in bytes per second."""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from kvferry.sim.model.timing import EngineSpec
from kvferry.types import Role


class Media(NamedTuple):
    """Images or audio at the end of a prompt. ``num_tokens`` are part of its length, and ``num_bytes`` of the request's body."""

    num_tokens: int
    num_bytes: int
    encoder_seconds: float


class ClosedLoop(NamedTuple):
    """A client that keeps at most ``max_open`` requests open, like ``vllm bench serve --max-concurrency``."""

    number: int
    max_open: int


@dataclass(frozen=True, slots=True)
class Request:
    """A request that arrives at ``seconds``, or later if its client waits for other requests.

    Attributes:
        num_output_tokens: What each sample will generate. A router knows only ``max_tokens``.
        keys: Identify the full blocks of its prompt, if it may share a prefix.
        output_keys: Identify the further blocks that its first sample fills, if a later prompt may repeat them.
        ignores_eos: The request says that it generates exactly ``max_tokens``.
        adapter: Its LoRA adapter, or "" for the base model.
        has_usage: Its stream ends with token counts. A response that is not streamed always has them.
        after: The number of an earlier request. This one is sent no sooner than ``think_seconds`` after that has ended.
        loop: The closed loop in which it needs a place.
    """

    number: int
    seconds: float
    num_prompt_tokens: int
    num_output_tokens: int
    keys: tuple[int, ...] = ()
    output_keys: tuple[int, ...] = ()
    max_tokens: int | None = None
    ignores_eos: bool = False
    num_samples: int = 1
    adapter: str = ""
    media: Media | None = None
    streams: bool = True
    has_usage: bool = True
    tenant: str = ""
    after: int | None = None
    think_seconds: float = 0.0
    loop: ClosedLoop | None = None

    @property
    def num_kv_tokens(self) -> int:
        """The KV that it holds at its end. Its samples share the prompt's."""
        return self.num_prompt_tokens + self.num_samples * self.num_output_tokens


CANARY = Request(-1, 0.0, num_prompt_tokens=1, num_output_tokens=1)
"""A router's own request, which belongs to no client."""


class Slowdown(NamedTuple):
    """The steps that the instance ``name`` begins between two times take ``factor`` times as long."""

    name: str
    factor: float
    starts_at: float
    ends_at: float = math.inf


class RackLayout(Enum):
    """How instances are assigned to racks."""

    MIXED = "mixed"
    """Each pool is spread over all racks."""
    SPLIT = "split"
    """The prefill pool fills the first racks, and the decode pool the rest."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterSpec:
    """The instances and the fabric between them.

    Attributes:
        num_pooled: Instances of role ``both``.
        store_tokens: Capacity of the KV store of each instance that can prefill. It keeps what the instance computes.
        has_decode_stores: Decode instances have such a store too, for their local prefills.
        has_decode_cache: Decode instances cache prefixes, so that a hand-off transfers only the rest.
        oversubscription: The bandwidth of a full rack's NICs, divided by that of its uplink.
        slow_nics: Names of instances, each with the fraction of ``nic_bandwidth`` that its NIC achieves.
        late_instances: Names of the instances that routers can use only from the time ``grows_at``.
        domain_size: Instances per NVLink domain, or 0 if hand-offs do not use NVLink. ``rack_layout`` applies to domains too.
        nvlink_bandwidth: What one instance has for hand-offs within its domain, in each direction.
        engines: Names of instances, each with what it has in place of ``engine``. All must have the same block size.
        slowdowns: Those of one instance must not overlap.
        cold_starts: Names of instances, each with the extra time that its first step takes.
    """

    engine: EngineSpec
    num_prefills: int
    num_decodes: int
    nic_bandwidth: float
    store_tokens: int = 0
    has_decode_cache: bool = True
    rack_size: int = 4
    rack_layout: RackLayout = RackLayout.MIXED
    oversubscription: float = 1.0
    slow_nics: tuple[tuple[str, float], ...] = ()
    late_instances: tuple[str, ...] = ()
    grows_at: float = 0.0
    num_pooled: int = 0
    has_decode_stores: bool = False
    domain_size: int = 0
    nvlink_bandwidth: float = 0.0
    engines: tuple[tuple[str, EngineSpec], ...] = ()
    slowdowns: tuple[Slowdown, ...] = ()
    cold_starts: tuple[tuple[str, float], ...] = ()

    def get_engine(self, name: str) -> EngineSpec:
        return dict(self.engines).get(name, self.engine)

    @property
    def prefills(self) -> list[str]:
        return [f"prefill-{number}" for number in range(self.num_prefills)]

    @property
    def decodes(self) -> list[str]:
        return [f"decode-{number}" for number in range(self.num_decodes)]

    @property
    def pooled(self) -> list[str]:
        return [f"both-{number}" for number in range(self.num_pooled)]

    @property
    def roles(self) -> dict[str, Role]:
        pools = {Role.PREFILL: self.prefills, Role.DECODE: self.decodes, Role.BOTH: self.pooled}
        return {name: role for role, names in pools.items() for name in names}

    def assign_racks(self) -> dict[str, str]:
        """Return each instance's rack."""
        return self._assign_groups("rack", self.rack_size)

    def assign_domains(self) -> dict[str, str]:
        """Return each instance's NVLink domain, or "" if it has none."""
        return self._assign_groups("domain", self.domain_size) if self.domain_size else dict.fromkeys(self.roles, "")

    def _assign_groups(self, kind: str, size: int) -> dict[str, str]:
        names = list(self.roles)
        num_groups = math.ceil(len(names) / size)
        is_mixed = self.rack_layout is RackLayout.MIXED
        return {name: f"{kind}-{index % num_groups if is_mixed else index // size}" for index, name in enumerate(names)}
