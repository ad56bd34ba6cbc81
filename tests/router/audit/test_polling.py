"""Polling for sketches leaves an engine the time to compute them."""

import asyncio
import json
from random import Random

import pytest

from kvferry.common.protocol.audits import Action, Order
from kvferry.router.audit.engines import Target
from tests.sim.loop import SimLoop

NUM_AUDITS = 9
NUM_STEPS_PER_AUDIT = 100
EMPTY_STEP_SECONDS = 0.003


class Engine:
    """Each step advances the oldest audit. A poll takes two steps, which are then forward passes."""

    def __init__(self, forward_seconds):
        self._forward_seconds = forward_seconds
        self._num_steps = 0
        self._polls = []

    async def run(self):
        while True:
            batch = self._polls
            self._polls = []
            await asyncio.sleep(self._forward_seconds if batch else EMPTY_STEP_SECONDS)
            self._num_steps += 1
            for poll in batch:
                poll.set()
            await asyncio.sleep(0)

    async def respond(self, order, *_):
        for _ in range(2):
            poll = asyncio.Event()
            self._polls.append(poll)
            await poll.wait()
        return json.dumps({"has_more": self._num_steps < (int(order.id) + 1) * NUM_STEPS_PER_AUDIT})


@pytest.mark.parametrize(("forward_seconds", "max_seconds"), [(0.02, 6), (0.7, 40)], ids=["GPU", "CPU"])
def test_concurrent_audits_do_not_starve_each_other_by_polling(forward_seconds, max_seconds, monkeypatch):
    engine = Engine(forward_seconds)
    monkeypatch.setattr(Target, "_send", engine.respond)
    monkeypatch.setattr(Target, "_read_reply", staticmethod(json.loads))
    target = Target(monitor=None, rank=None, model="m", encode=None)

    async def collect(number):
        await asyncio.sleep(number * forward_seconds)
        await target._fetch_replies(Order(Action.COLLECT, str(number)))

    async def collect_all():
        stepping = asyncio.create_task(engine.run())
        await asyncio.gather(*map(collect, range(NUM_AUDITS)))
        stepping.cancel()

    loop = SimLoop(Random(0))
    try:
        loop.run_until_complete(collect_all())
        assert loop.time() < max_seconds
    finally:
        loop.afterlife(1.0)
