"""A client that leaves does not distort the measured speed of prefills."""

from random import Random

import pytest

from kvferry.router.estimates.engines import prefill_features
from kvferry.router.fleet.instances import VLLM
from kvferry.router.scheduling.demand import Demand, Failures
from tests.router.admission.pools import Pools


def test_abort_of_a_queued_prefill_does_not_shorten_the_time_of_the_running_one():
    pools = Pools(1)
    fit = pools.profile.prefill
    fit.num_samples = 0

    def place(now):
        return pools.place(Demand("m", engine=VLLM, prompt_tokens=1000), Failures(), now, Random(0))

    running = place(0.0)
    place(0.0).finish(0.8)
    running.prefill_done(1.0, 1000, 0)
    place(2.0).prefill_done(3.0, 1000, 0)
    assert fit.predict(*prefill_features(1000, 1000)) == pytest.approx(1.0, rel=0.05)
