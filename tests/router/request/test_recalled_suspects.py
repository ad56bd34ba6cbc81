"""A recall does not hide a request's first crash."""

from unittest import mock

from kvferry.router.request.recalling import Recaller
from kvferry.router.request.suspicion import Suspicion
from kvferry.router.scheduling.demand import Demand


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
    suspicion = Suspicion(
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
