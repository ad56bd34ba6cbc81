"""Callers of earlier releases use the flat members of a backlog, and the scheduler reads its parts."""

from kvferry.router.estimates.engines import Backlog


def test_released_constructor_and_members_reach_the_parts():
    backlog = Backlog(5.0, 1, 2, 300, used_tokens=100)
    assert (backlog.prefills.busy_until, backlog.decodes.decode_tokens, backlog.kv.used_tokens) == (5.0, 300, 100)
    backlog.num_foreign = 1
    assert backlog.predict_batch(50) == (3, 350)
    assert not backlog.has_prefill_since(4.0)
    backlog.add_prefill(2.0, 1.0, 4.0)
    assert backlog.busy_until == 7.0
    assert backlog.has_prefill_since(4.0)
