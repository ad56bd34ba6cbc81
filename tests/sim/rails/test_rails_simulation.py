"""Fixed seeds of the simulation of changing RDMA hosts."""

import json

import pytest

from tests.sim.rails.launcher import launch

pytestmark = pytest.mark.slow


def simulate(*arguments):
    done = launch(arguments, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_rdma_recovers_from_simulated_host_changes_and_leaks_nothing():
    counts = json.loads(simulate("--first=0", "--seeds=50").splitlines()[-1])
    assert counts["rdma"] > counts["tcp"] > 0
    assert counts["failed or aborted"] > 0


def test_handoffs_move_to_another_port_when_a_gpus_own_nic_fails():
    assert "0 of 16 seeds" in simulate("--first=0", "--seeds=16", "--failover", "--hardware=hgx")


def test_dead_rail_is_replaced_even_if_no_transfer_uses_it():
    assert "0 of 1 seeds" in simulate("--first=204970", "--seeds=1", "--hardware=plain")


@pytest.mark.extended
@pytest.mark.timeout(900)
def test_rail_simulation_finds_the_injected_bugs():
    assert "a late write landed" in simulate("--first=0", "--seeds=1000", "--plant=each")
