"""Neither a recall nor a client that leaves hides a request's first crash."""

import asyncio
from unittest import mock

import pytest

from kvferry.router.request.recalling import Recaller
from kvferry.router.request.suspicion import Suspicion
from kvferry.router.scheduling.demand import Demand


def build_suspicion(parts):
    return Suspicion(
        parts.machine,
        parts.position,
        clock=parts.clock,
        crash_records=parts.crash_records,
        metrics=parts.metrics,
        peers=parts.peers,
        registry=parts.registry,
        spawn=parts.spawn,
        trials=parts.trials,
    )


async def test_request_recalled_from_an_engine_that_then_dies_is_a_suspect_and_is_not_recalled_again():
    parts = mock.Mock()
    parts.machine.attempt = 1
    parts.crash_records.is_known.return_value = False
    parts.crash_records.has_crash_outside.return_value = False
    parts.clock.now.return_value = 0.0
    parts.registry.records = {}
    parts.scheduler.place_recalled.return_value.has_left_standstill = True
    flight = parts.position.feedback.flight
    flight.demand = Demand("m", prompt_tokens=8)
    flight.host.instance.name = "b0"
    suspicion = build_suspicion(parts)
    recaller = Recaller(
        failures=parts.failures,
        machine=parts.machine,
        now=parts.now,
        position=parts.position,
        rules=parts.rules,
        suspicion=suspicion,
        timeline=parts.timeline,
        gate=parts.gate,
        metrics=parts.metrics,
        registry=parts.registry,
        rng=parts.rng,
        scheduler=parts.scheduler,
    )
    suspicion.subject = mock.Mock(count_streamed=lambda: 0)
    await suspicion.enter("b0", mock.Mock(is_leaving=False, was_down_after=lambda _: True), flight.pair)

    assert recaller.place(mock.Mock()) is not None
    await suspicion.check()
    assert suspicion.is_suspect
    assert recaller.place(mock.Mock()) is None


@pytest.mark.parametrize(("progressed_after", "num_crashes"), [(2.0, 1), (0.0, 0)], ids=["recovered", "dying already"])
async def test_death_of_a_silent_engine_counts_against_an_abandoned_request_if_it_had_recovered(progressed_after, num_crashes):
    parts = mock.Mock()
    parts.machine.attempt = 1
    parts.position.pair.key = ("b0", "b0")
    parts.crash_records.has_crash_outside.return_value = False
    parts.registry.records = {"b0": mock.Mock(is_ready=False, load=0, instance=mock.Mock(node=None))}
    parts.registry.records["b0"].backlog.decodes.num_foreign = 0
    watches = []
    parts.spawn = watches.append
    suspicion = build_suspicion(parts)
    suspicion.subject = mock.Mock(count_streamed=lambda: 0)
    engine = mock.Mock(is_leaving=False, check_alive=mock.AsyncMock(return_value=None), was_down_after=lambda _: True)
    parts.clock.now.return_value = 1.0
    await suspicion.enter("b0", engine, parts.position.pair)

    engine.progressed_after = progressed_after
    parts.clock.now.return_value = 3.0
    suspicion.note_abandonment()
    await asyncio.gather(*watches)
    assert parts.crash_records.put.call_count == num_crashes
