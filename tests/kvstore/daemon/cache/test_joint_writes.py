"""Several ranks each write a part of the same blocks."""

import random
from itertools import count
from types import SimpleNamespace

import numpy as np
import pytest

from kvferry.control import Lease, ReservePart, Seal
from kvferry.errors import OutOfBlocksError, ProtocolError
from kvferry.kvstore.daemon.blocks.mappings import Mappings
from kvferry.kvstore.daemon.blocks.pending_writes import PendingWrites
from kvferry.kvstore.daemon.cache import joint_writes
from kvferry.kvstore.pool import BlockPool
from kvferry.proto.codec import api
from kvferry.types import member_owner
from tests.kvstore.daemon.conftest import chain
from tests.workers.conftest import wait_until

KEYS = chain("prompt", 4)
_numbers = count()


@pytest.fixture(autouse=True)
def _wait_for_ever(monkeypatch):
    monkeypatch.setattr(joint_writes, "_WAIT_SECONDS", 3600)


def reserve(worker, part, keys=KEYS, num_parts=2):
    owner = member_owner(f"write-{next(_numbers)}", worker.attached.membership)
    reserved = worker.call(api.RESERVE_PART, ReservePart(owner, keys, part, num_parts))
    first = reserved.cached_blocks
    seal = Seal(owner, reserved.blocks[first:], keys[first:])
    return SimpleNamespace(blocks=reserved.blocks, first=first, owner=owner, commit=lambda: worker.call(api.COMMIT, seal))


@pytest.fixture
def ranks(attach):
    first = attach(None, "a", 2)
    return first, attach(first.sidecar, "b", 2)


def test_jointly_written_blocks_are_cached_when_the_last_rank_commits(ranks):
    ranks[0].store(KEYS[:1])
    first = reserve(ranks[1], 1)
    first.commit()
    assert ranks[0].probe(KEYS) == [1, 0, 0, 0]
    second = reserve(ranks[0], 0)
    assert (second.blocks, second.first, ranks[0].probe(KEYS)) == (first.blocks, 1, [1, 0, 0, 0])
    second.commit()
    assert reserve(ranks[0], 0).first == 4
    assert ranks[0].owners() == set()
    assert ranks[0].call(api.LEASE, Lease(member_owner("r", ranks[0].attached.membership), KEYS)) == first.blocks


@pytest.mark.parametrize("ending", ["release", "timeout"])
def test_write_that_one_rank_abandons_caches_nothing_and_its_blocks_are_not_reused_while_others_write(ranks, monkeypatch, ending):
    if ending == "timeout":
        monkeypatch.setattr(joint_writes, "_WAIT_SECONDS", 0)
    slow = reserve(ranks[0], 0)
    if ending == "release":
        ranks[1].call(api.RELEASE, reserve(ranks[1], 1).owner)
    wait_until(lambda: ranks[0].owners() == {slow.owner})
    assert set(reserve(ranks[1], 1).blocks).isdisjoint(slow.blocks)
    with pytest.raises(ProtocolError, match="not all of its parts"):
        slow.commit()
    assert not any(ranks[0].probe(KEYS))


@pytest.mark.parametrize("num_leaving", [1, 2])
def test_blocks_of_a_disconnected_writer_are_not_reused_until_it_unmaps_the_pool(ranks, monkeypatch, num_leaving):
    frozen = {ranks[0].attached.membership}
    monkeypatch.setattr(Mappings, "is_mapped", lambda _, membership: membership in frozen)
    reserve(ranks[0], 0)
    reserve(ranks[1], 1).commit()
    for rank in ranks[:num_leaving]:
        rank.close()
    wait_until(lambda: ranks[1].status().pool.quarantined == len(KEYS))
    frozen.clear()
    wait_until(lambda: not ranks[1].owners())
    assert ranks[1].status().pool.cached == 0


@pytest.mark.parametrize("seed", range(30))
async def test_block_is_cached_only_if_every_rank_has_written_its_shard(seed):
    """Writers of overlapping prompts start, write, commit and abort in any order, in a pool that must evict."""
    rng = random.Random(seed)
    pool = BlockPool(12)
    num_parts = 2 + seed % 3
    memory = np.full((12, num_parts), None)
    writers = {}
    num_cached = 0
    store = SimpleNamespace(
        acquire=lambda owner, keys, num_blocks, namespace: pool.acquire(owner, keys, num_blocks, None, 0.0, namespace),
        ask=lambda question: question(pool, 0.0),
        seal=pool.seal,
        blocks_of=pool.blocks_of,
    )

    def release(owner):
        writes.forget(owner)
        pool.release(owner)

    state = SimpleNamespace(generation=SimpleNamespace(store=store), serves=lambda _: True, address="n")
    writes = joint_writes.JointWrites(release, state=state, pending_writes=PendingWrites(pool.count_prefix))
    prompts = [chain(name, size) for name in "abcde" for size in (2, 4)]
    queued = []
    for number in range(400):
        if not queued:  # Some prompts are written twice, and some lack a part.
            keys = rng.choice(prompts)
            queued = [(keys, part) for part in range(num_parts) for _ in range(rng.choices([0, 1, 2], [1, 12, 2])[0])]
            rng.shuffle(queued)
        elif not writers or rng.random() < 0.5:
            keys, part = queued.pop()
            try:
                reserved = writes.reserve(ReservePart(f"writer-{number}", keys, part, num_parts))
            except OutOfBlocksError:
                for write in [each for same in writes._by_keys.values() for each in same][:1]:
                    writes._expire(write)
                continue
            if (first := reserved.cached_blocks) < len(keys):
                writers[f"writer-{number}"] = part, reserved.blocks[first:], keys[first:]
        else:
            part, blocks, keys = writers.pop(owner := rng.choice(list(writers)))
            is_aborted = rng.random() < 0.1
            for block, key in zip(blocks, keys, strict=True):
                memory[block, part] = None if is_aborted else key
            if is_aborted or not writes.commit(owner):
                release(owner)
        pool.check_invariants()
        assert all(list(memory[block.id]) == [key] * num_parts for key, block in pool.stored().items())
        num_cached = max(num_cached, len(pool.stored()))
    for write in [each for same in writes._by_keys.values() for each in same]:
        writes._expire(write)
    for owner in writers:
        release(owner)
    assert (pool.owners(), num_cached > 3) == ((), True)
