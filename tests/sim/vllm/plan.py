"""Draws a run from a seed: its engines, and which features and faults are turned on."""

from dataclasses import dataclass, fields, replace
from random import Random

from kvferry.workers.features.feature_set import FeatureSet
from kvferry.workers.vllm.features import ADAPTER
from tests.vllm.cache.gpu_configs import COMPATIBLE, RESHARDED, Config

MAX_UNITS = 8
"""The longest request, in the fewest tokens that end on a block boundary in every group of every engine."""

ADAPTERS = ("red", "green")
# HiSparse needs its own connector and kernels.
_PAIRS = [pair for pair in (COMPATIBLE | RESHARDED).values() if not any(config.hisparse for config in pair)]
FAMILIES = sorted({config.model for pair in COMPATIBLE.values() for config in pair})
_STATE_FAMILIES = ("mamba", "gdn", "kimi", "glm5")
# The model has no states or rings for draft tokens, and the DFlash cache is declared without room for them.
_WITHOUT_DRAFTS = (*_STATE_FAMILIES, "v4.1", "dflash")
_WITHOUT_WINDOWS = ("dense", "mla", "v3.2", "mamba", "gdn", "kimi")
_BLOCK_MAJOR_FAMILIES = ("v4.1", "glm5", "mla draft")


@dataclass(frozen=True)
class EngineSpec:
    """``room`` is the size of vLLM's cache in requests of the greatest length, and ``store_blocks`` that of each store pool."""

    name: str
    role: str
    config: Config
    is_async: bool
    room: float
    step_units: float
    step_seconds: float
    max_running: int
    policy: str
    reserves_prompts: bool
    has_prefix_cache: bool
    has_partial_hits: bool
    store_blocks: int
    staging_bytes: int
    is_listed_first: bool
    has_events: bool
    num_drafts: int
    has_checksums: bool = False
    lookahead: int = 0  # the number of later tokens on which the drafter's KV depends


@dataclass(frozen=True)
class Traffic:
    """The probability of each kind of request."""

    aborted: float = 0.0
    stop_string: float = 0.0
    stop_token: float = 0.0
    salted: float = 0.0
    concurrent_dispatch: float = 0.0
    several_samples: float = 0.0
    prompt_logprobs: float = 0.0
    local: float = 0.0
    interrupted: float = 0.0


@dataclass(frozen=True)
class Faults:
    """Probabilities are per copy or per step, and counts are the most events in a run. A stall of the first
    sidecar is shorter than any timeout.
    """

    slow_copies: float = 0.0
    failed_copies: float = 0.0
    preemptions: float = 0.0
    evictions: float = 0.0
    sidecar_stalls: int = 0
    sidecar_restarts: int = 0
    sidecar_freezes: int = 0
    cache_resets: int = 0
    weight_updates: int = 0
    sleeps: int = 0

    @property
    def can_fail_handoffs(self):
        operations = self.cache_resets, self.weight_updates, self.sleeps
        return any((self.failed_copies, self.sidecar_restarts, self.sidecar_freezes, *operations))


@dataclass(frozen=True)
class Plan:
    """With two engines, the first prefills for the second. ``sibling`` is the other child of a MultiConnector."""

    seed: int
    engines: tuple[EngineSpec, ...]
    sibling: str
    has_adapters: bool
    has_remote_ranks: bool
    num_conversations: int
    arrival_seconds: float
    traffic: Traffic
    faults: Faults
    is_lockstep: bool = False
    features: str = "all"

    @property
    def can_end_transfers(self):
        """Whether a pause can end all transfers at once. A sidecar must confirm that, and no other connector may have any."""
        faults = self.faults
        has_sidecar_faults = faults.sidecar_restarts or faults.sidecar_stalls or faults.sidecar_freezes
        return self.has("pauses") and not (has_sidecar_faults or self.sibling)

    def has(self, feature):
        return feature not in FeatureSet(ADAPTER, self.features).left_out


# Each fault's rate, and the share of the runs that have it.
_FAULTS = {
    "slow_copies": (0.3, 0.2),
    "failed_copies": (0.1, 0.15),
    "preemptions": (0.25, 0.4),
    "evictions": (0.5, 0.6),
    "sidecar_stalls": (2, 0.2),
    "sidecar_restarts": (2, 0.15),
    "sidecar_freezes": (1, 0.05),
    "cache_resets": (3, 0.2),
    "weight_updates": (2, 0.2),
    "sleeps": (2, 0.2),
}
# Whether each engine sets enable_kv_checksum, and the share of the runs in which they do.
_CHECKSUMS = {(False, False): 0.65, (True, True): 0.25, (True, False): 0.05, (False, True): 0.05}


def draw_plan(seed, family=None):
    """Return a seed's plan. A quarter of them run the core alone, or leave some features out."""
    plan = draw_full_plan(seed, family)
    random = Random(f"{seed} features")
    share = random.choices((1.0, 0.7, 0.0), (0.75, 0.15, 0.1))[0]
    chosen = [feature.name for feature in ADAPTER.features if random.random() < share]
    if plan.engines[0].config.model not in _WITHOUT_WINDOWS:  # The engine would refuse to start.
        chosen.append("load_reserve")
    left_out = [feature.name for feature in ADAPTER.features if feature.name not in chosen]
    plan = replace(plan, features=",-".join(["all", *left_out]))
    if not plan.has("weight_updates"):  # The engine refuses the flags and routes that these need.
        plan = replace(plan, has_adapters=False, faults=replace(plan.faults, cache_resets=0, weight_updates=0, sleeps=0))
    if not plan.has("failover"):  # Its API server then announces no trails, so routers resume nothing there.
        plan = replace(plan, traffic=replace(plan.traffic, interrupted=0.0))
    return plan


def draw_full_plan(seed, family=None):
    random = Random(f"{seed} plan")
    configs = _draw_configs(random, family or random.choice([*FAMILIES, *_STATE_FAMILIES]))
    roles = random.choice((("kv_producer", "kv_consumer"), ("kv_producer", "kv_consumer"), ("kv_both", "kv_both")))
    if random.random() < 0.25:
        configs = configs[:1]
        roles = (random.choice(("kv_both", "kv_producer")),)
    engines = tuple(map(_draw_engine, [random] * 2, "pd", roles, configs))
    sibling = random.choice(("", "", "", "", "NixlStandIn", "NixlStandIn", "OtherStore"))
    if sibling == "NixlStandIn" and any(config.pp * config.pcp > 1 for config in configs):
        sibling = ""
    # Beside NIXL, the connector has no part in the checksums.
    if sibling != "NixlStandIn" and _can_compare_checksums(configs[0], configs[-1]):
        flags = Random(f"{seed} checksums").choices(list(_CHECKSUMS), list(_CHECKSUMS.values()))[0]
        engines = tuple(replace(spec, has_checksums=flag) for spec, flag in zip(engines, flags, strict=False))
    lookahead = _draw_lookahead(Random(f"{seed} lookahead"), configs[0], sibling)
    engines = tuple(replace(spec, lookahead=lookahead) for spec in engines)
    interrupted = Random(f"{seed} interruptions").choice((0.0, 0.0, 0.6))
    traffic = Traffic(*(random.choice((0.0, 0.0, 0.2, 0.6)) for _ in fields(Traffic)[:-1]), interrupted)
    traffic = replace(traffic, aborted=random.choice((0.0, 0.3, 0.7)), concurrent_dispatch=random.choice((0.0, 0.5, 1.0)))
    faults = Faults(**{name: worst for name, (worst, share) in _FAULTS.items() if random.random() < share})
    has_adapters = random.random() < 0.2
    num_conversations = random.randint(1, 5)
    has_remote_ranks = random.random() < 0.15
    arrival_seconds = random.choice((0.0, 0.02, 0.2))
    return Plan(seed, engines, sibling, has_adapters, has_remote_ranks, num_conversations, arrival_seconds, traffic, faults)


def _draw_lookahead(random, config, sibling):
    """Return 1 for EAGLE or MTP, and more for multi-module MTP, whose provisional KV other connectors would deliver as it is."""
    if config.model == "dflash":  # An engine has one drafter, and this one reads no later token.
        return 0
    if config.lookahead and not sibling:
        return config.lookahead
    may_have_modules = config.model in ("dense", "mla", "draft", "mla draft") and not sibling
    return random.choice((0, 0, 0, 1, 3 if may_have_modules else 1))


def _can_compare_checksums(prefill, decode):
    """Return False where vLLM discards correct hand-offs of any connector, so that the manual advises against checksums.

    It cannot sum the indexer's rows of 132 bytes, takes a ring's two heads for shards, and cannot compare part of a block.
    """
    if prefill.model == "v3.2" or (prefill.model == "glm5" and prefill.tp != decode.tp):
        return False
    return decode.block * decode.dcp % (prefill.block * prefill.dcp) == 0


def _draw_configs(random, family):
    """Return a pair that differs in parallelism, blocks or layout, or else two equal engines."""
    if (pairs := [pair for pair in _PAIRS if pair[0].model == family]) and random.random() < 0.3:
        return random.choice(pairs)
    layout = "BLHNC" if family in _BLOCK_MAJOR_FAMILIES else "LBHNC"
    dtype = "fp8_ds_mla" if family == "v3.2" else "auto"
    return (Config(family, dtype, tp=random.choice((1, 1, 1, 2)), layout=layout),) * 2


def _draw_engine(random, name, role, config):
    is_async = random.random() < 0.7
    has_drafts = config.model not in _WITHOUT_DRAFTS and (is_async or config.pp == 1)
    return EngineSpec(
        name,
        role,
        config,
        is_async=is_async,
        room=random.choice((1, 3)),
        step_units=random.choice((1, 2.5, 4, 16)),
        step_seconds=random.choice((0.002, 0.02)),
        max_running=random.choice((2, 8, 8)),
        policy=random.choice(("fcfs", "fcfs", "priority")),
        reserves_prompts=random.random() < 0.5,
        has_prefix_cache=random.random() < 0.85,
        has_partial_hits=random.random() < 0.3,
        store_blocks=random.choice((0, 12, 400, 400, 400)),
        staging_bytes=random.choice((2 << 20, 8 << 20)),
        is_listed_first=random.random() < 0.6,
        has_events=random.random() < 0.3,
        num_drafts=random.choice((0, 0, 3)) if has_drafts else 0,
    )
