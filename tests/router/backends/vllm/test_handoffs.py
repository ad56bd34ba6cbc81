"""Attribution of failed hand-offs to prefill instances."""

import pytest

from kvferry.router.backends.vllm.handoffs import HandoffHealth


def run(health, count, totals, **confirmed):
    for _ in range(count):
        for source, is_confirmed in confirmed.items():
            health.note_start(source)
            health.note_end(source, is_confirmed=is_confirmed)
    health.set_totals(*totals)
    return health.take_failing()


def test_prefill_instance_is_suspended_again_if_its_first_handoff_after_a_suspension_fails():
    health = HandoffHealth()
    assert run(health, 7, (7, 7), a=True, b=False) == {}
    assert run(health, 1, (8, 8), a=True, b=False) == {"b": 1}
    assert run(health, 1, (9, 9), a=True, b=False) == {"b": 2}
    assert run(health, 1, (11, 9), a=True, b=True) == {}
    assert run(health, 1, (12, 10), a=True, b=False) == {}


@pytest.mark.parametrize(("totals", "has_reports"), [((40, 0), True), ((38, 2), True), ((20, 20), False)])
def test_prefill_instance_is_not_taken_out_of_routing_just_because_its_handoffs_go_unreported(totals, has_reports):
    assert run(HandoffHealth(), 20, totals, a=has_reports, b=False) == {}
