"""Checks that a hand-off leaves no staging slot in use."""

from tests.workers.conftest import wait_until


def assert_slots_returned(*caches):
    pools = [cache._session.memory.slots for cache in caches]
    wait_until(lambda: all(pool.num_free == pool.num_slots for pool in pools))
