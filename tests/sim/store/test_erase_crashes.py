"""The store's simulation crashes sidecars in the middle of an erase, and the erase is still finished."""

import ast

import pytest

from tests.sim.store.command import simulate


@pytest.mark.slow
def test_crashes_interrupt_the_sweep_of_each_local_tier():
    lines = simulate("--scenario=erase_crashes", "--seed", *map(str, range(5))).stdout.splitlines()
    assert lines[-1].startswith("0 of the seeds")
    unfinished = [ast.literal_eval(line.rpartition(": ")[2]) for line in lines if "crashes during an erase" in line]
    assert {"memory", "disk", "free memory"} <= set().union(*unfinished)
