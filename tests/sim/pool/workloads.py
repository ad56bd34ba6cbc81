"""Draws workloads of values and of blocks, and replays them with the calls that a sidecar makes for its clients."""

from dataclasses import dataclass
from hashlib import shake_128
from itertools import count, takewhile
from random import Random

from kvferry.kvstore.eviction import policy_of
from kvferry.kvstore.pool import BlockPool

PATTERNS = ("once", "fixed", "recent", "popular", "loop", "sessions", "drift")


@dataclass(frozen=True)
class Workload:
    """The defaults are LMCache's traffic: prompts of six values return once, 1 to 40 prompts later, and 20 fit."""

    seed: int = 0
    phases: tuple[str, ...] = ("once",)
    num_requests: int = 1200  # in all phases together
    num_fitting: int = 20
    reach: float = 2.0  # the longest pause, in pools
    value_fraction: float = 1.0  # The other prompts are chains of blocks.
    num_chunks: int = 6
    chunk_blocks: int = 4
    varies_in_length: bool = False
    stores_misses: bool = True
    stops_at_miss: bool = False  # Otherwise it asks for all values, although it can use only those before the first miss.
    looks_first: bool = False  # It asks whether the values exist before it reads them.
    announces_values: bool = True  # A sidecar does, but not a program that uses the pool directly.
    gap_seconds: float = 0.0


def draw_workload(seed):
    random = Random(seed)
    return Workload(
        seed=seed,
        phases=tuple(random.choices(PATTERNS, k=random.choice((1, 1, 2, 3)))),
        num_fitting=random.choice((8, 20, 40)),
        reach=random.choice((0.5, 1.0, 2.0, 4.0)),
        value_fraction=random.choice((0.0, 0.0, 0.5, 1.0, 1.0)),
        num_chunks=random.choice((1, 2, 3, 6)),
        chunk_blocks=random.choice((1, 2, 4, 17)),
        varies_in_length=random.random() < 0.5,
        stores_misses=random.random() < 0.7,
        stops_at_miss=random.random() < 0.7,
        looks_first=random.random() < 0.3,
        announces_values=random.random() < 0.8,
        gap_seconds=random.choice((0.0, 0.05, 1.0, 300.0)),
    )


def draw_prompts(random, pattern, reach, num_requests):
    """Return the prompt of each request."""
    if pattern == "loop":
        return [step % reach for step in range(num_requests)]
    if pattern == "popular":
        return random.choices(range(8 * reach), [1 / (rank + 1) for rank in range(8 * reach)], k=num_requests)
    if pattern == "drift":
        return [step // 4 + random.randrange(reach) for step in range(num_requests)]
    times = []
    for prompt in range(num_requests):
        time = prompt
        for _ in range(random.randint(1, 6) if pattern == "sessions" else 2):
            times.append((time, prompt))
            time += {"fixed": reach / 2, "recent": random.expovariate(4 / reach)}.get(pattern, random.uniform(1, reach))
    return [prompt for _, prompt in sorted(times)[:num_requests]]


def make_keys(name, num_keys):
    packed = shake_128(name.encode()).digest(16 * num_keys)
    return tuple(packed[first : first + 16] for first in range(0, len(packed), 16))


class Replay:
    def __init__(self, workload, eviction):
        self.workload = workload
        size = workload.num_fitting * workload.num_chunks * workload.chunk_blocks
        self.pool = BlockPool(size, policy_of(eviction, size, 0))
        self.now = 0.0
        self.chains = {}  # by head
        self.nonces = count()

    def run(self):
        """Return the fraction of the chunks of returning prompts that hit."""
        workload = self.workload
        random = Random(workload.seed)
        reach = int(workload.reach * workload.num_fitting)
        shapes = {}
        num_hits = 0
        num_wanted = 0
        for phase, pattern in enumerate(workload.phases):
            for prompt in draw_prompts(random, pattern, reach, workload.num_requests // len(workload.phases)):
                name = f"{phase}/{prompt}"
                self.now += workload.gap_seconds * random.expovariate(1)
                self.pool.pass_time(self.now)
                is_new = name not in shapes
                length = random.randint(1, 2 * workload.num_chunks) if workload.varies_in_length else workload.num_chunks
                serve = self.serve_values if random.random() < workload.value_fraction else self.serve_blocks
                serve, length = shapes.get(name, (serve, length))
                num_wanted += 0 if is_new else length
                length += pattern == "sessions" and not is_new
                shapes[name] = serve, length
                num_hits += serve(name, length, stores=is_new or workload.stores_misses)
        return num_hits / num_wanted

    def count_cut_values(self):
        return sum(0 < self.pool.find(chain).count(None) < len(chain) for chain in self.chains.values())

    def serve_blocks(self, name, length, *, stores):
        keys = make_keys(name, length * self.workload.chunk_blocks)
        if stores and not self.workload.looks_first:
            self.pool.count_lookup(keys)
            return self.put(keys) / self.workload.chunk_blocks
        num_found = self.get(keys)
        if stores:
            self.put(keys)
        return num_found / self.workload.chunk_blocks

    def serve_values(self, name, length, *, stores):
        heads = make_keys(name, length)
        hits = []
        for head in heads:
            if self.get_value(head):
                hits.append(head)
            elif self.workload.stops_at_miss:
                break
        for head in heads:
            if head in hits and self.workload.looks_first:
                self.get_value(head)
            elif head not in hits and stores:
                self.put_value(head)
        return len(list(takewhile(hits.__contains__, heads)))

    def get_value(self, head):
        chain = self.chains.get(head, (head,))
        if None in self.pool.find(chain) and not self.get((head,)):
            return False
        return self.get(chain) == len(chain)

    def put_value(self, head):
        self.pool.evict((head,))
        self.chains[head] = (head, *make_keys(f"nonce {next(self.nonces)}", self.workload.chunk_blocks - 1))
        if self.workload.announces_values:
            self.pool.policy.expect_values()
        self.put(self.chains[head])

    def get(self, keys):
        self.pool.count_lookup(keys)
        num_found = len(self.pool.lease("reader", keys, self.now + 1, self.now))
        self.pool.release("reader")
        return num_found

    def put(self, keys):
        acquired = self.pool.acquire("writer", keys, len(keys), None, self.now)
        self.pool.seal("writer", acquired.blocks, keys)
        self.pool.release("writer")
        return acquired.cached_blocks
