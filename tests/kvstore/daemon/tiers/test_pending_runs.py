"""The upload queue against a pool under random stores and evictions."""

from random import Random

from kvferry.clock import ManualClock
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.tiers.pending_runs import PendingRuns
from kvferry.kvstore.objects.rechecks import Rechecks
from kvferry.kvstore.objects.runs import RUN_BLOCKS
from tests.kvstore.objects.chains import CHAINS, LAYOUT, MODEL


async def test_upload_queue_follows_the_cached_blocks_and_detects_evictions_during_an_upload(run_seed):
    random = Random(run_seed)
    layout = LAYOUT.sized(5 * RUN_BLOCKS * LAYOUT.block_bytes)
    store = Store(layout, MODEL, GrantNumbers(random), ManualClock(), None, 0, lambda _: None)
    pending = PendingRuns(store, lambda _: False)
    all_runs = [tuple(chain[at : at + RUN_BLOCKS]) for chain in CHAINS for at in range(0, 3 * RUN_BLOCKS, RUN_BLOCKS)]
    uploaded = set()

    def list_cached():
        return {run for run in all_runs if all(map(store.peek, run))}

    def change():
        """Return the runs that have stayed cached."""
        keys = random.choice(CHAINS)[: random.randint(1, len(CHAINS[0]))]
        if random.random() < 0.3:
            store.evict(keys[-1:])
        else:
            store.seal("owner", store.acquire("owner", keys, len(keys)).blocks, keys)
            store.release("owner")
        uploaded.intersection_update(cached := list_cached())
        return cached

    outcomes = set()
    for _ in range(300):
        change()
        await pending.catch_up()
        queued = {tuple(block.key for block in run): run for run in pending.list_oldest(100)}
        assert queued.keys() == list_cached() - uploaded
        for keys, run in list(queued.items())[:1]:
            with pending.watching(run) as is_unchanged:
                has_stayed = keys in change() & change()
                await pending.catch_up()
            assert is_unchanged() == has_stayed
            outcomes.add(has_stayed)
            if has_stayed:
                pending.remove(run[-1].key)
                uploaded.add(keys)
    assert outcomes == {False, True}


def test_object_existence_checks_are_rate_limited_unless_they_lead_to_uploads():
    rechecks = Rechecks(now=0.0)
    for _ in range(2):
        rechecks.add(number.to_bytes(16) for number in range(2000))
    assert len(rechecks.take(5000, now=0.0)) == 1024
    rechecks.record_upload()
    assert len(rechecks.take(5000, now=1.0)) == 11
    assert len(rechecks.take(5000, now=1000.0)) == 2000 - 1035
