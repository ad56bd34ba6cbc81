"""Requests that want twice the blocks that a pool has, for as long as one likes, and what must hold all the time.

Chats grow turn by turn; some begin alike, and some are asked twice at once, so that both compute the same blocks. The load
writes down by itself who holds which block, and what was written into it.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from random import Random

from kvferry.errors import OutOfBlocksError
from kvferry.keys import BlockKey
from kvferry.kvstore.eviction import policy_of
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool.journal import Stored
from kvferry.types import BlockId, Eviction, OwnerId

_CHATS_A_POOL_OF = 40  # blocks: what is stored of all chats is several times the pool


@dataclass
class Figures:
    """What came of it; ``runs`` of neighbouring blocks were handed out, which are moved in one piece each."""

    steps: int = 0
    samples: int = 0
    served: int = 0
    refused: int = 0
    blocks: int = 0
    cached: int = 0
    runs: int = 0

    def __str__(self) -> str:
        return (
            f"{self.steps:,} steps, {self.samples:,} samples: {self.served:,} requests served, after {self.refused:,} refusals; "
            f"{self.cached / self.blocks:.1%} of their blocks were cached, {100 * self.runs / self.blocks:.0f} runs in 100 blocks"
        )


@dataclass
class Request:
    """``keys`` of the prompt; ``blocks`` are those held, ``sealed`` of them have been written."""

    owner: OwnerId
    keys: list[BlockKey]
    blocks: list[BlockId] = field(default_factory=list)
    sealed: int = 0
    quarantined: bool = False


class Load:
    """Each :meth:`step` is one call or a few, drawn by ``random``; AssertionError where the pool did what it must not."""

    def __init__(self, random: Random, size: int, eviction: Eviction) -> None:
        self.figures = Figures()
        self._random = random
        self._size = size
        self._pool = BlockPool(size, policy_of(eviction, size, ttl=size / 10))
        self._now = 0.0
        self._waiting: list[Request] = []
        self._live: list[Request] = []
        self._demand = 0
        self._holders: Counter[BlockId] = Counter()
        self._written: dict[BlockId, BlockKey] = {}
        self._lengths = [random.randint(1, 8) for _ in range(max(4, 8 * size // _CHATS_A_POOL_OF))]

    def step(self) -> None:
        """Time goes on a little, and something happens."""
        self.figures.steps += 1
        self._now += self._random.random()
        while self._demand < 2 * self._size:
            self._ask()
        if self._waiting and self._random.random() < 0.5:
            self._serve(self._waiting.pop(self._random.randrange(len(self._waiting))))
        elif self._live:
            self._go_on(self._random.choice(self._live))
        self._expire()

    def sample(self) -> None:
        """Compare all that the pool says with what is known here. O(blocks)."""
        self.figures.samples += 1
        self._pool.check_invariants()
        counts = self._pool.counts()
        assert counts.total == self._size, "used, free and quarantined blocks are all there are"
        assert counts.free == self._size - len(self._holders)
        stored = {event.key: event.parent for event in self._pool.changes(-1).events if isinstance(event, Stored)}
        held = {key for request in self._live for key in request.keys}
        cut_off = {key for key, parent in stored.items() if parent is not None and parent not in stored}
        assert cut_off <= held, "no block was evicted before one that continues it"

    def _ask(self) -> None:
        """The next turn of a chat, which perhaps somebody else asks for as well."""
        chat = self._random.randrange(len(self._lengths))
        self._lengths[chat] = length = self._lengths[chat] % (self._size // 4) + self._random.randint(1, 4)
        common = chat % 5
        keys = [BlockKey(b"%d/%d" % (-1 - common if place < common else chat, place)) for place in range(length)]
        for _ in range(1 + (self._random.random() < 0.1)):
            self._waiting.append(Request(OwnerId(f"{self.figures.steps}/{len(self._waiting)}/{chat}"), keys))
            self._demand += length

    def _serve(self, request: Request) -> None:
        free = self._size - len(self._holders)
        wanted = len(request.keys)
        deadline = self._now + self._random.uniform(1, 200) if self._random.random() < 0.3 else None
        try:
            got = self._pool.acquire(request.owner, request.keys, wanted, deadline, self._now)
        except OutOfBlocksError:
            assert free < wanted, f"{wanted} blocks are refused where {free} are free"
            self.figures.refused += 1
            self._waiting.append(request)
            return
        shared = got.blocks[: got.cached_blocks]
        assert [self._written[block] for block in shared] == request.keys[: len(shared)], "what is found is what was asked for"
        request.sealed = len(shared)
        self._holders.update(shared)
        self._take(request, got.blocks[len(shared) :])
        request.blocks = list(got.blocks)
        self._live.append(request)
        self.figures.served += 1
        self.figures.cached += len(shared)
        self.figures.blocks += wanted
        self.figures.runs += 1 + sum(later != block + 1 for block, later in zip(got.blocks, got.blocks[1:], strict=False))

    def _take(self, request: Request, blocks: tuple[BlockId, ...]) -> None:
        assert not any(block in self._holders for block in blocks), "a block that is held is nobody else's"
        for block in blocks:
            self._written.pop(block, None)
        self._holders.update(blocks)
        request.blocks += blocks

    def _go_on(self, request: Request) -> None:
        """Compute a part of the prompt, a part of the answer, or end."""
        if request.quarantined:
            self._pool.release_quarantine(request.owner)
            self._end(request)
        elif request.sealed < len(request.keys):
            end = min(len(request.keys), request.sealed + self._random.randint(1, 40))
            blocks = request.blocks[request.sealed : end]
            keys = request.keys[request.sealed : end]
            self._pool.seal(request.owner, blocks, keys)
            self._written.update(zip(blocks, keys, strict=True))
            request.sealed = end
        elif self._random.random() < 0.3 and len(self._holders) < self._size and len(request.blocks) < self._size:
            self._take(request, self._pool.extend(request.owner, 1))
        elif self._random.random() < 0.1:
            self._pool.quarantine(request.owner)
            request.quarantined = True
        else:
            self._pool.release(request.owner)
            self._end(request)

    def _expire(self) -> None:
        gone = set(self._pool.expire(self._now))
        for request in [request for request in self._live if request.owner in gone] if gone else ():
            self._end(request)

    def _end(self, request: Request) -> None:
        self._live.remove(request)
        self._demand -= len(request.keys)
        self._holders -= Counter(request.blocks)
