"""A latency objective without a unit is in seconds, which users of millisecond tools do not expect."""

import pytest

from kvferry.config import RouterConfig
from kvferry.sim.config import PlanConfig


@pytest.mark.parametrize("command", [RouterConfig, PlanConfig])
def test_latency_objectives_that_look_like_milliseconds_get_a_warning(command):
    assert not list(command(ttft_objective=30, tpot_objective=1).warnings())
    assert list(command(ttft_objective=500, tpot_objective=40).warnings()) == [
        "--ttft-objective is 500 seconds; did you mean 500ms?",
        "--tpot-objective is 40 seconds; did you mean 40ms?",
    ]
