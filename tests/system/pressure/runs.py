"""``python -m tests.system.pressure.runs`` counts the contiguous runs of a 100-block prompt in a busy pool."""

from __future__ import annotations

import sys
import time
from itertools import pairwise
from random import Random
from statistics import mean, median

from kvferry.keys import BlockKey
from kvferry.kvstore.pool import BlockPool
from kvferry.types import OwnerId

_PROMPT = 100
_REQUESTS = 4000


def measure(size: int, full: float, *, stored: bool) -> tuple[float, float]:
    """Runs, and µs to acquire them: requests of 1 to 199 blocks hold ``full`` of the pool, and end in any order.

    With ``stored`` they leave what they computed, so that all the rest of the pool is cached blocks.
    """
    random = Random(size)
    pool = BlockPool(size)
    live: list[tuple[OwnerId, int]] = []
    held = 0
    runs = []
    took = []
    # As many requests as fill the pool twice, and then those that are measured.
    first = 2 * size // _PROMPT
    for turn in range(first + _REQUESTS):
        probe = turn % 10 == 0
        wanted = _PROMPT if probe else random.randint(1, 2 * _PROMPT - 1)
        while held + wanted > full * size:
            place = random.randrange(len(live))
            live[place], live[-1] = live[-1], live[place]
            owner, blocks = live.pop()
            pool.release(owner)
            held -= blocks
        owner = OwnerId(str(turn))
        start = time.perf_counter()
        blocks_held = pool.acquire(owner, [], wanted, None, turn).blocks
        seconds = time.perf_counter() - start
        if probe and turn >= first:
            runs.append(1 + sum(later != block + 1 for block, later in pairwise(blocks_held)))
            took.append(seconds * 1e6)
        if stored:
            pool.seal(owner, blocks_held[:-1], [BlockKey(b"%d/%d" % (turn, place)) for place in range(wanted - 1)])
        live.append((owner, wanted))
        held += wanted
    return mean(runs), median(took)


if __name__ == "__main__":
    for size in map(int, sys.argv[1:] or ("10000", "100000")):
        for full, stored in ((0.5, False), (0.9, False), (0.5, True)):
            runs, took = measure(size, full, stored=stored)
            print(f"{size:,} blocks, {full:.0%} held, the rest {'cached' if stored else 'free'}: {runs:.1f} runs, {took:.0f} µs")
