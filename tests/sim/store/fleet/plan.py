"""What a seed decides before a run of the fleet, and what it draws again when a sidecar restarts."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

ROOMY_BLOCKS = 320  # A pool or drive of this size evicts nothing in most runs.
TIGHT_BLOCKS = 36
_CHAIN_POOLS = ("shared", "own")

# Each is a method of ``Events``. No call may fail because of an operation, but any may during a fault.
OPERATIONS = ("stop", "restart", "restart", "drain", "drain", "drain", "change_format", "change_format", "replace_host")
CHAIN_OPERATIONS = ("expire_object", "pin", "pin")
FAULTS = (
    "crash",
    "lose_power",
    "freeze",
    "partition",
    "partition",
    "fail_directory",
    "empty_directory",
    "fail_drive",
    "fail_drive",
    "damage",
    "fail_bucket",
    "kill_client",
)


@dataclass(frozen=True, slots=True)
class Settings:
    """One life of a sidecar. ``num_pools`` counts its store pools, each of which has its own local ranks."""

    num_pools: int
    num_drives: int
    pool_blocks: int
    drive_blocks: int
    disk_write: str
    eviction: str
    skew_seconds: float
    features: frozenset[str]


@dataclass(frozen=True, slots=True)
class FleetPlan:
    """``pool`` is "values", "mooncake" (values behind that API), "shared" (two MLA ranks) or "own" (one client in each pool).

    Two clocks differ by at most ``max_skew_seconds``.
    """

    seed: int
    pool: str
    num_hosts: int
    num_rounds: int
    batch_blocks: int
    io_seconds: float
    max_skew_seconds: float
    features: frozenset[str]
    events: tuple[str, ...]
    index_chunk_slots: int = 1024

    @property
    def has_chains(self):
        return self.pool in _CHAIN_POOLS

    def draw_settings(self, random, *, has_disk):
        is_tight = "tight_pools" in self.features and random.random() < 0.8
        drive_blocks = 12 if "tight_drives" in self.features and random.random() < 0.5 else ROOMY_BLOCKS
        return Settings(
            num_pools=random.choice((1, 2)) if "ranks" in self.features else 1,
            num_drives=2 if self.pool == "shared" else 1,
            pool_blocks=TIGHT_BLOCKS if is_tight else ROOMY_BLOCKS,
            drive_blocks=drive_blocks + random.choice((0, 8)) if has_disk else 0,
            disk_write=random.choice(("through", "through", "back")),
            eviction=random.choice(("adaptive", "s3fifo", "gdsf", "lru")),
            skew_seconds=self.max_skew_seconds * random.choice((-0.5, 0.0, 0.5)),
            features=self.features - {"objects"} if random.random() < 0.1 else self.features,
        )


def draw_fleet_plan(seed, *, forced=()):
    """Draw a plan that has at least the features in ``forced``."""
    random = Random(f"fleet {seed}")
    pool = random.choice(("values", "mooncake", *_CHAIN_POOLS, "values", "mooncake"))
    odds = {
        "objects": 0.75,
        "ranks": 0.75,
        "tight_pools": 0.35,
        "tight_drives": 0.1,
        "diskless_hosts": 0.3,
        "new_names": 0.3,
        "late_host": 0.15,
        "queued_restores": 0.5,
        "threads": 0.3,
        "erase": 0.75 if pool in _CHAIN_POOLS else 0.25,
        "absence": 0.3,
        "floods": 0.15,
        "lost_pods": 0.12,
    }
    features = {name for name, odd in odds.items() if random.random() < odd}
    # Clients name their blocks, so sidecars report every key, unless they take the pools for SGLang's.
    later_odds = {
        "sglang_keys": 0.7,
        "full_directory": 0.15,
        "last_changes": 0.5,
        "restarting_directory": 0.4,
        "full_file_systems": 0.3,
    }
    for name, odd in later_odds.items():
        if Random(f"{name} {seed}").random() < odd:
            features.add(name)
    operations = OPERATIONS + CHAIN_OPERATIONS if pool in _CHAIN_POOLS else OPERATIONS
    fills = ("fill_file_system",) * ("full_file_systems" in features)
    return FleetPlan(
        seed=seed,
        pool=pool,
        num_hosts=random.choices((1, 2, 3), (1, 7, 2))[0],
        num_rounds=random.choice((1, 1, 2)),
        batch_blocks=random.choice((3, 16, 16)),
        io_seconds=random.choice((1e-4, 1e-3, 1e-2)),
        max_skew_seconds=random.choice((0.0, 0.0, 4.0, 7200.0)),
        features=frozenset({"peer", *features, *forced}),
        events=(*random.sample(operations, 2), *random.sample(FAULTS, random.choice((0, 1, 2, 2))), *fills),
    )
