"""A read from a peer ends when it stops making progress, however long it has taken. Time is virtual."""

import asyncio
from contextlib import closing
from dataclasses import fields
from random import Random
from types import SimpleNamespace

import pytest

from kvferry.errors import DeadlineExceededError, OverloadedError
from kvferry.kvstore.daemon.cache.long_reads import LongReads
from kvferry.kvstore.daemon.handoff.pulls import PullAnswer, StorePull
from kvferry.kvstore.daemon.replication import progress
from kvferry.kvstore.daemon.replication.puller import Puller
from tests.sim.loop import SimLoop
from tests.support.daemons import LAYOUT


def run(work):
    """Return the result of ``work`` and the seconds that it took."""
    with closing(SimLoop(Random(0))) as loop:
        return loop.run_until_complete(work), loop.time()


@pytest.mark.parametrize(
    ("num_frames", "outcomes", "seconds"),
    [(60, [PullAnswer] * 2, 120), (40, [PullAnswer, DeadlineExceededError], 82.5), (0, [DeadlineExceededError] * 2, 2.5)],
)
@pytest.mark.parametrize("refuses", [False, True], ids=["queued", "refused"])
def test_two_reads_wait_while_either_makes_progress(num_frames, outcomes, seconds, refuses):
    """Each read has 30 frames. The peer sends one every 2 s, and hangs after ``num_frames``."""
    missing = [30, 30]
    link = asyncio.Lock()
    store = SimpleNamespace(layout=LAYOUT, count_missing=missing.__getitem__)

    async def send(_target, _pull, ticket):
        if refuses and link.locked():
            raise OverloadedError("too many reads are in flight")
        async with link:
            for _ in range(30):
                await asyncio.sleep(2 if 60 - sum(missing) < num_frames else 1000)
                missing[ticket.grant.grant] -= 1
        return PullAnswer()

    puller = Puller(**dict.fromkeys(each.name for each in fields(Puller)) | {"send_pull": send, "backlogs": {}})

    def read(number):
        reservation = SimpleNamespace(store=store, ticket=SimpleNamespace(grant=SimpleNamespace(grant=number)), num_missing=1)
        return puller.fill(reservation, "peer", StorePull(500), progress.Patience.CLIENT)

    async def read_both():
        return await asyncio.gather(read(0), read(1), return_exceptions=True)

    results, elapsed = run(read_both())
    assert list(map(type, results)) == outcomes
    assert elapsed == pytest.approx(seconds, abs=0.5)
    assert puller.backlogs["peer"].nbytes == 0


@pytest.mark.parametrize(("seconds", "expected"), [(6, ["finished", "released"]), (30, ["released"])])
def test_read_is_released_if_its_client_does_not_return(seconds, expected):
    events = []
    reads = LongReads(lambda _: events.append("released"))

    async def work():
        await asyncio.sleep(seconds)
        events.append("finished")

    async def call_once():
        with pytest.raises(OverloadedError):
            await reads.serve("owner", work)
        await asyncio.sleep(60)

    run(call_once())
    assert events == expected
    assert "owner" not in reads
