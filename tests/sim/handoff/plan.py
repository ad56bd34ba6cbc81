"""Draws a run's engines, requests and faults from a seed."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum
from random import Random

from kvferry.layout import Axis, DType, Kind, Layout
from kvferry.types import DevicePath, Verify
from tests.sim.faults import NONE, Faults

NUM_LAYERS = 2
_NUM_BLOCKS = 256
_ORDER = (Axis.LAYER, Axis.BLOCK, Axis.TENSOR, Axis.TOKEN, Axis.HEAD)


class Direct(Enum):
    """Whether a staged engine sends with GPUDirect."""

    OFF = "off"
    ON = "on"
    BROKEN = "broken"
    """It is configured, but its links cannot connect."""


class Health(Enum):
    """How a direct path to or from an engine behaves, from the start."""

    WORKS = "works"
    BREAKS = "breaks"
    """It carries the test pattern, and fails for prompts."""
    GARBLES = "garbles"
    DROPS = "drops"
    """It reports success and writes nothing."""
    HANGS = "hangs"
    FAILS = "fails"
    ABSENT = "absent"
    """The rank cannot open it."""

    @classmethod
    def combine(cls, *ends):
        return max(ends, key=list(cls).index)


@dataclass(frozen=True)
class EngineSpec:
    """One engine. Its cache is in the arena if it has no staging slots."""

    name: str
    tp_size: int = 1
    block_tokens: int = 4
    num_slots: int = 0
    step_tokens: int = 16
    step_seconds: float = 0.02
    host: str = ""
    pp_size: int = 1
    direct: Direct = Direct.OFF
    pause_seconds: float = 0.001  # between steps
    reuse_seconds: float = 0.002  # of the kernel that overwrites freed blocks
    device_path: DevicePath = DevicePath.STAGED
    rdma: Health = Health.WORKS
    nixl: Health = Health.WORKS
    bad_rank: int | None = None  # If set, the paths of the other ranks work.
    segment_blocks: int = 0  # By default a segment is as large as a lease that may wait.

    @property
    def num_ranks(self):
        return self.tp_size * self.pp_size

    def get_health(self, path, rank=None):
        """Return the health of a direct path on one rank, or on the worst."""
        if self.device_path not in (path, DevicePath.AUTO):
            return Health.ABSENT
        return getattr(self, path.value) if None in (rank, self.bad_rank) or rank == self.bad_rank else Health.WORKS


@dataclass(frozen=True)
class Mishaps:
    """The probability of each event for one request. None of them excuses a timeout."""

    abort: float = 0.0
    decline: float = 0.0
    preempt: float = 0.0
    other_tokens: float = 0.0
    weight_change: float = 0.0


@dataclass(frozen=True)
class Outages:
    """The number of each failure in a run.

    Attributes:
        device: The probability that a copy fails.
        mid_transfer: The probability that one of a direct transfer's four processes is frozen or killed just after it starts.
        sender_naps: The probability that the prefill sidecar then freezes for longer than a late write, but keeps its sessions.
        damage: The probability that a bit flips in a write over TCP, whether of KV or of messages between sidecars.
    """

    kills: int = 0
    freezes: int = 0
    cuts: int = 0
    device: float = 0.0
    mid_transfer: float = 0.0
    sender_naps: float = 0.0
    damage: float = 0.0


@dataclass(frozen=True)
class Prompt:
    arrival: float
    num_tokens: int
    pair: tuple[int, int]


@dataclass(frozen=True)
class Plan:
    """One run. ``num_heads`` is 0 for MLA, and ``windows`` has the sliding window of each KV cache group."""

    seed: int
    engines: tuple[EngineSpec, ...]
    pairs: tuple[tuple[int, int], ...] = ((0, 1),)
    uses_client: bool = False
    num_heads: int = 2
    windows: tuple[int | None, ...] = (None,)
    num_requests: int = 6
    prompt_tokens: tuple[int, int] = (2, 40)
    arrival_seconds: float = 0.1
    early: float = 0.5
    cached: float = 0.3
    verify: Verify = Verify.SAMPLED
    mishaps: Mishaps = Mishaps()
    outages: Outages = Outages()
    network: Faults = NONE
    size_classes: tuple[int, ...] = ()  # With those of the product, these tiny loads are not timed.
    part_bytes: int = 0  # With the product's minimum, these tiny loads are not split, and seldom wait for their turn.
    prompts: tuple[Prompt, ...] = ()  # If set, these are the requests, and they compete for a full link.
    slow_engine: int | None = None

    @property
    def is_healthy(self):
        hangs = any(Health.HANGS in (spec.rdma, spec.nixl) for spec in self.engines)
        return self.outages == Outages() and self.network == NONE and not hangs

    @property
    def only_delays(self):
        return self.outages == Outages() and replace(self.network, delay=0.0, late=0.0) == NONE

    def make_layout(self, spec, rank):
        """Return the layout of a rank's KV cache, in which a head has four bytes."""
        heads = self.num_heads or 1
        layers = NUM_LAYERS // spec.pp_size
        (stage, rank) = divmod(rank, spec.tp_size)
        return Layout(
            layers, 2 if self.num_heads else 1, max(1, heads // spec.tp_size), 2, DType.FLOAT16, spec.block_tokens,
            _NUM_BLOCKS, _ORDER, Kind.HEADS if self.num_heads else Kind.LATENT, rank, spec.tp_size, max(1, spec.tp_size // heads),
            stage * layers, NUM_LAYERS - (stage + 1) * layers,
        )  # fmt: skip


def draw_plan(seed):
    """A quarter of the seeds have no faults, and another quarter has only mishaps."""
    random = Random(f"plan {seed}")
    uses_client = random.random() < 0.2
    windows = (None,) if uses_client else random.choice([(None,), (None,), (None, 6), (5, None, None)])
    sizes = (4,) if uses_client or len(windows) > 1 or random.random() < 0.5 else (2, 4, 8)
    pairs = random.choice([((0, 1),), ((0, 1),), ((0, 1), (1, 0)), ((0, 1), (0, 2)), ((0, 1), (1, 2), (2, 0))])
    engines = [
        EngineSpec(
            f"engine{number}",
            random.choice((1, 1, 1, 2, 2, 4)),
            random.choice(sizes),
            random.choice((4, 5, 8, 16, 64)) if uses_client or random.random() < 0.65 else 0,
            random.choice((6, 16, 64)),
            random.choice((0.002, 0.02)),
            random.choice(("host", f"host{number}")),
        )
        for number in range(1 + max(map(max, pairs)))
    ]
    largest = max(spec.block_tokens for spec in engines)  # One lease must hold a peer's block.
    engines = [replace(e, num_slots=e.num_slots and max(e.num_slots, 4 * largest // e.block_tokens)) for e in engines]
    verify = random.choice((Verify.OFF, Verify.SAMPLED, Verify.FULL))
    for number, spec in enumerate(() if uses_client else engines):
        has_stages = len(windows) == 1 and spec.tp_size < 4 and random.random() < 0.2
        direct = random.choices(list(Direct), (6, 2, 1))[0] if spec.num_slots and verify is not Verify.FULL else Direct.OFF
        engines[number] = replace(spec, pp_size=1 + has_stages, direct=direct)
    plan = Plan(
        seed,
        tuple(engines),
        pairs,
        uses_client,
        random.choice((0, 2, 2)),
        windows,
        arrival_seconds=random.choice((0.0, 0.1, 0.5)),
        early=random.choice((0.0, 0.5, 1.0, 1.0)),
        verify=verify,
        part_bytes=Random(f"parts {seed}").choice((0, 0, 64, 256)),
    )

    def draw(*maxima):
        return [type(high)(random.choice((0, 0, high / 2, high))) for high in maxima]

    if seed % 4:
        plan = replace(plan, mishaps=Mishaps(*draw(0.5, 0.3, 0.8, 0.3, 0.2)))
    if seed % 4 > 1:
        names = ("delay", "late", "stall", "reorder", "full", "cut", "corrupt")
        rates = draw(0.1, 0.2, 0.1, 0.5, 0.3, 0.02, 0.02 * (plan.verify is Verify.FULL))
        damage = Random(f"damage {seed}").choice((0.0, 0.02, 0.1))
        outages = Outages(*draw(2, 2, 2, 0.05), damage=damage)
        plan = replace(plan, outages=outages, network=Faults(**dict(zip(names, rates, strict=True))))
    return plan


def draw_direct_plan(seed):
    """Return the plan of ``seed``, in which most engines have direct paths. Some of those are broken."""
    plan = draw_plan(seed)
    random = Random(f"direct plan {seed}")
    common = random.choice((DevicePath.AUTO, DevicePath.AUTO, DevicePath.RDMA, DevicePath.NIXL))
    largest = max(spec.block_tokens for spec in plan.engines)
    engines = []
    for spec in plan.engines:
        path = common if random.random() < 0.75 else random.choice(list(DevicePath))
        weights = (15, 1, 1, 1, plan.outages != Outages(), 1, 1)
        rdma, nixl = random.choices(list(Health), weights, k=2)
        if path is DevicePath.AUTO and random.random() < 0.2:
            rdma = Health.ABSENT
        if path is DevicePath.NIXL and nixl is Health.ABSENT:  # The engine would not start.
            nixl = Health.WORKS
        direct = replace(
            spec,
            num_slots=spec.num_slots or 8 * largest // spec.block_tokens,
            direct=Direct.OFF,
            reuse_seconds=random.choice((0.002, 0.03)),
            device_path=path,
            rdma=rdma,
            nixl=nixl,
            bad_rank=random.choice((None, random.randrange(spec.num_ranks))),
        )
        engines.append(spec if path is DevicePath.STAGED else direct)
    outages = replace(plan.outages, mid_transfer=random.choice((0.0, 0.0, 0.1)) * (seed % 4 > 1))
    return replace(plan, engines=tuple(engines), outages=outages, size_classes=random.choice(((), (1,), (64, 512))))
