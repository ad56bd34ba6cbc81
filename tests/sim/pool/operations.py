"""Applies seeded operations to a pool, and checks what its public interface shows against its journal and holds."""

from collections import Counter
from contextlib import suppress
from hashlib import blake2b
from random import Random

from kvferry.common.protocol.tail_keys import mark_tail
from kvferry.errors import KvferryError
from kvferry.keys import get_tenant
from kvferry.kvstore.eviction import policy_of
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool.journal import Stored
from kvferry.types import Pin

NAMESPACES = ("", "a", "a~" + "0" * 32, "b")


def make_keys(namespace, tokens):
    keys = []
    key = namespace.encode()
    for token in tokens:
        key = blake2b(key + b"%d" % token, digest_size=16).digest()
        keys.append(key)
    return tuple(keys)


class Operations:
    def __init__(self, seed, eviction, *, grows=False):
        self.random = random = Random(seed)
        size = random.choice((12, 40, 70, 300))
        quotas = random.choice(({}, {"a": size // 3}))
        self.size = size
        num_usable = random.randint(0, size) if grows else None
        self.pool = BlockPool(size, policy_of(eviction, size, ttl=40.0), quotas, num_usable=num_usable)
        self.max_new = size // 8 + 1
        self.now = 0.0
        self.prompts = [(namespace, []) for namespace in NAMESPACES]
        self.writers = {}
        self.journaled = set()
        self.position = 0
        optional = [self.lease, self.pin, self.unpin, self.evict, self.retain, self.claim, self.quarantine, self.evict_matching]
        optional += [self.extend, self.join, self.expire]
        optional += [self.add_tail, self.overlap, self.overlap]
        self.steps = [self.serve] * 4 + [self.release] * 2 + [step for step in optional if random.random() < 0.6]
        if grows:
            self.steps += [self.grow, self.zero, self.list_deepest]

    def run(self, num_steps):
        pool = self.pool
        for number in range(num_steps):
            self.now += self.random.expovariate(0.5)
            step = self.random.choice(self.steps)
            pool.pass_time(self.now)
            with suppress(KvferryError):
                step(f"owner-{number}")
            pool.check_invariants()
            yield

    def check(self):
        pool = self.pool
        for event in pool.changes(self.position).events:
            (self.journaled.add if isinstance(event, Stored) else self.journaled.remove)(event.key)
        self.position = pool.position
        stored = {block.key: block for block in pool.slots if block.key}
        assert self.journaled == stored.keys() == set(pool.stored())
        assert self.journaled == {event.key for event in pool.changes(-1).events}

        num_children = Counter(block.parent for block in stored.values() if block.parent)
        assert dict(pool.num_children) == num_children
        assert {leaf.key for leaf in pool.tree.leaves} == stored.keys() - num_children.keys()
        assert set(pool.tree.forks) == {key for key, count in num_children.items() if count > 1}

        free = [block for block in pool.slots if not block.holders]
        assert pool.available == sum(block.pin is not Pin.HARD for block in free)
        assert len(pool.policy) == sum(bool(block.key) and not block.pin and not block.retained_until for block in free)
        usage = Counter(get_tenant(block.namespace) for block in pool.slots if block.holders or block.key)
        assert [pool.quotas.blocks(tenant) for tenant in "ab"] == [usage[tenant] for tenant in "ab"]

    def draw_prompt(self):
        random = self.random
        namespace, earlier = random.choice(self.prompts[:4] + self.prompts[-12:])
        num_kept = random.choice((len(earlier), len(earlier), random.randint(0, len(earlier))))
        tokens = earlier[:num_kept] + [random.randrange(3)] * random.randint(not num_kept, self.max_new)
        self.prompts.append((namespace, tokens))
        return namespace, make_keys(namespace, tokens)

    def draw_key(self):
        return self.random.choice(sorted(self.pool.stored()) or [bytes(16)])

    def draw_owner(self):
        return self.random.choice(sorted(self.pool.owners()) or ["nobody"])

    def grow(self, _):
        self.pool.grow(min(self.size, self.pool.num_usable + self.random.randint(0, self.max_new)))

    def zero(self, _):
        self.pool.mark_zeroed(self.pool.list_unzeroed(self.random.randrange(self.size), self.max_new))

    def list_deepest(self, _):
        keys = [self.draw_key(), self.draw_key()]
        max_cached = self.random.randint(1, self.max_new)
        found = self.pool.tree.find_descendants(keys)
        deepest = self.pool.list_deepest(keys, max_cached)
        assert sorted(deepest) == sorted(found.keys() & self.pool.tree.find_descendants(deepest))
        num_cached = sum(not found[key].holders for key in deepest)
        assert num_cached == max_cached or (num_cached < max_cached and len(deepest) == len(found))

    def overlap(self, owner):
        namespace, keys = self.draw_prompt()
        self.pool.count_lookup(keys)
        acquired = self.pool.acquire(owner, keys, len(keys), None, self.now, namespace, replaces=self.draw_owner())
        self.writers[owner] = acquired.blocks, keys
        return acquired

    def serve(self, owner):
        acquired = self.overlap(owner)
        self.pool.seal(owner, *self.writers.pop(owner))
        if self.random.random() < 0.8:
            self.pool.release(owner)
        return acquired

    def release(self, _):
        owner = self.draw_owner()
        if self.pool.is_quarantined(owner):
            self.pool.release_quarantine(owner)
        elif owner in self.writers and self.random.random() < 0.8:
            self.pool.seal(owner, *self.writers.pop(owner))
        else:
            self.pool.release(owner, wanted=self.random.random() < 0.2)

    def lease(self, owner):
        namespace, keys = self.draw_prompt()
        repeated = keys[:1] if self.random.random() < 0.1 else ()
        return self.pool.lease(owner, keys + repeated, self.now + 9, self.now, namespace, counts=self.random.random() < 0.5)

    def add_tail(self, owner):
        boundary = self.draw_key()
        keys = tuple(map(mark_tail, make_keys(boundary.hex(), (0, 0))))
        self.pool.seal(owner, self.pool.acquire(owner, keys, 2, None, self.now).blocks, keys, boundary)
        self.pool.add_tail(boundary, keys)
        self.pool.release(owner)

    def pin(self, _):
        return self.pool.pin([self.draw_key()], self.random.choice(list(Pin)))

    def unpin(self, _):
        key = self.random.choice([self.draw_key(), *sorted(self.pool.pinned)])
        return self.pool.unpin_prefix(key) if self.random.random() < 0.7 else self.pool.unpin([key])

    def evict(self, _):
        keys = [self.draw_key(), self.draw_key()]
        return self.pool.evict(keys), self.pool.unlink(keys, list(filter(self.pool.is_quarantined, self.pool.owners())))

    def retain(self, _):
        owner = self.draw_owner()
        if not owner.endswith("/part"):  # ReservePart has no retention.
            self.pool.retain(owner, self.random.uniform(1, 100))

    def claim(self, owner):
        self.pool.claim(owner, [self.random.randint(0, len(self.pool.slots))], self.now + 5, self.now)

    def quarantine(self, _):
        self.pool.quarantine(self.draw_owner())

    def extend(self, _):
        return self.pool.extend(self.draw_owner(), 2)

    def join(self, owner):
        self.pool.join(f"{owner}/part", self.draw_owner(), self.now)

    def expire(self, _):
        return self.pool.expire(self.now)

    def evict_matching(self, _):
        wanted = self.draw_prompt()[1]  # One prefix, because leaves that were released together have no defined order.
        return self.pool.evict_matching(2, lambda block: block.key in wanted and not block.holders and not block.pin)
