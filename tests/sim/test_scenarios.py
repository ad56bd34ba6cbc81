"""The golden scenarios go as their files tell. ``pytest tests/sim/test_scenarios.py --rewrite`` writes down how they go now."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from tests.sim.scenario import Scenario, story_of

SCENARIOS = sorted((Path(__file__).parent / "scenarios").glob("*.txt"))


@pytest.mark.parametrize("path", SCENARIOS, ids=[path.stem for path in SCENARIOS])
def test_scripted_simulation_violates_no_invariant_and_matches_its_golden_trace(
    path: Path, request: pytest.FixtureRequest
) -> None:
    scenario = Scenario.read(path)
    story = story_of(scenario)
    assert not [line for line in story if line.startswith("VIOLATED")]
    if request.config.getoption("--rewrite"):
        replace(scenario, story=story).write(path)
    assert story == Scenario.read(path).story
