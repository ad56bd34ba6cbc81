"""What a seed of the host scenario decides before a run: the pool, its tiers, its clients and the kinds of faults."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

BLOCK_BYTES = 4096
LOG_CAPACITY = 256  # Only a flood of changes overflows it.
EPOCH_SECONDS = 1_800_000_000  # the true time of day at which a run starts
# Freezing is listed more often, because it must hit a short moment of a call.
PROCESS_FAULTS = ("freeze", "freeze", "freeze", "kill_client", "freeze_sidecar", "stop", "crash")
DRIVE_FAULTS = ("fail", "read_only", "stall", "slow_open", "fill_up", "damage", "power_loss", "power_loss")


@dataclass(frozen=True, slots=True)
class Plan:
    """``pool`` is "values" (clients without a spec), "shared" (MLA ranks) or "own" (one client at a time)."""

    seed: int
    pool: str
    num_drives: int
    pool_blocks: int
    drive_blocks: int
    batch_blocks: int
    io_seconds: float
    disk_write: str
    eviction: str
    num_chains: int
    max_chain_blocks: int
    num_values: int
    num_rounds: int
    features: frozenset[str]
    faults: tuple[str, ...]

    @property
    def index_chunk_slots(self):
        """The records that a disk reads at a time. With few, calls arrive while the index is partly read."""
        return (4, 32, 256)[self.seed % 3]


def draw_plan(seed: int, *, is_joint: bool = False) -> Plan:
    """Turn on a few features and faults, because a few often show what all of them together hide.

    With ``is_joint``, ranks always write blocks jointly, which they otherwise do in about one plan of eight.
    """
    random = Random(seed)
    pool = "shared" if is_joint else random.choice(("values", "shared", "shared", "own"))
    num_drives = random.choice((2, 3)) if pool == "shared" else 1
    has_disk = random.random() < 0.85
    odds = {"objects": 0.12, "peer": 0.06, "pins": 0.25, "quota": 0.1, "retention": 0.2, "threads": 0.3, "released": 0.2}
    features = {name for name, odd in odds.items() if random.random() < odd}
    if pool == "values":
        features -= {"objects", "peer", "pins"}  # The fleet scenario gives values a bucket and peers.
    if pool == "own" and random.random() < 0.4:
        features.add("two_models")
    if pool == "shared" and "released" not in features and Random(f"joint {seed}").random() < 0.3:
        features.add("joint")
    if is_joint:
        features.discard("released")
        features.add("joint")
    kinds = PROCESS_FAULTS + (DRIVE_FAULTS if has_disk else ("damage",) * ("objects" in features))
    hangs = ("hang",) * (has_disk and num_drives > 1 and Random(f"hang {seed}").random() < 0.3)
    pool_blocks = 36 if "objects" in features else random.choice((6, 12, 12, 18, 36))
    return Plan(
        seed=seed,
        pool=pool,
        num_drives=num_drives,
        pool_blocks=pool_blocks,
        drive_blocks=random.choice((6, 250, 250, 250)) if has_disk else 0,
        batch_blocks=random.choice((1, 3, 8, 16)),
        io_seconds=random.choice((1e-4, 1e-3, 1e-2)),
        disk_write=random.choice(("through", "through", "back")),
        eviction=random.choice(("s3fifo", "adaptive", "gdsf")),
        num_chains=0 if pool == "values" else random.randint(1, 3),
        max_chain_blocks=pool_blocks // 2,
        num_values=random.randint(1, 3) if pool == "values" else random.choice((0, 0, 1)),
        num_rounds=random.randint(1, 3),
        features=frozenset(features),
        faults=tuple(random.sample(kinds, random.choice((0, 1, 1, 1, 2, 2, 3)))) + hangs,
    )
