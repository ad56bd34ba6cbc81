"""The store keeps its promises under faults, and the simulation finds the bugs that are planted in it."""

import pytest

from tests.sim.store.command import simulate
from tests.sim.store.planted import PLANTED

# These found bugs. A change to what the generator draws gives them other runs.
REGRESSION_SEEDS = {
    3282: "a drain replaces a newer value that the successor has only on disk",
    200003: "after a crash, older changes push the fleet's current puts out of the late log before the disk has opened",
    202622: "an erase begins while a reader updates its source, which then lends erased blocks",
    203311: "a drain gives up on a successor whose store is still growing",
    26: "a holder that was stopped during remove_all brings the value back",
    111: "a get that waits behind other restores brings a deleted value back from the bucket",
    10721: "remove_all fails on a drive, and memory still serves the value",
    23: "a pod is killed right after one rank has replaced the value of another",
    21278: "an erase skips the free memory of a pool that is changing its format",
    21510: "two ranks that replace one value undo each other for ever",
    39534: "once the log has turned over, the disk's record of a replaced value makes the pool refuse a peer's newer one",
    36575: "the oracle takes the older, shorter value of a holder that was away for a miss",
    37673: "the same after a drain, with the newer value only in a peer's memory",
    100723: "the oracle expects a pod that has lost its last puts to trust another rank's value that has left the log",
    103454: "a disk counts a put as applied although the replaced value's record has stayed, because it was also in memory",
    105381: "a pool whose disk could not be opened makes the other pools' puts fail",
    105981: "the disk's sweep raises while its pool is between two formats",
    2247: "an erase does not retry a check for kept versions that the bucket has throttled",
    1593: "a versioned bucket that was too full for the ledger counts as unversioned",
    841283: "a pinned prefix that was restored from disk is uploaded without its tenant",
    384104543: "a delete that found the old value in use keeps hiding the key after a new put",
    804014247: "a slightly smaller disk tier removes an inactive format to keep the active one's empty slots",
    731432801: "a value that was replaced with another block size returns once the log has forgotten that put",
    967012666: "a short write to the log counts as a full file system",
    967013608: "the oracle takes reads of the new value for reads that starve its put",
}


@pytest.mark.slow
@pytest.mark.parametrize("first", [0, pytest.param(50, marks=pytest.mark.extended)])
def test_store_invariants_hold_in_random_scenarios(first):
    done = simulate(f"--first={first}", "--seeds=50")
    assert done.returncode == 0, f"replay a seed with `make sim-store SEED=n`:\n{done.stdout}{done.stderr}"
    assert done.stdout.startswith("0 of the seeds")


@pytest.mark.slow
def test_sliding_window_kv_and_recurrent_states_hit_when_only_the_object_store_has_them():
    done = simulate("--scenario=hybrid", "--first=0", "--seeds=16")
    assert done.stdout.startswith("0 of the seeds"), done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.parametrize("name", PLANTED)
def test_store_simulation_finds_an_injected_bug(name):
    assert "finds the planted bug" in simulate("--first=0", "--seeds=250", f"--plant={name}").stdout


@pytest.mark.slow
def test_store_simulation_passes_its_regression_seeds_and_replays_them_exactly():
    traces = simulate("--seed", "8", *map(str, REGRESSION_SEEDS)).stdout.splitlines()
    assert traces[-1].startswith("0 of the seeds")
    *replayed, _ = simulate("--seed", "8", str(next(iter(REGRESSION_SEEDS)))).stdout.splitlines()
    assert any("round of" in line for line in replayed)
    assert replayed == traces[: len(replayed)]
