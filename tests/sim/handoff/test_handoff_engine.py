"""The hand-off engine keeps its invariants under faults, and the simulation finds the bugs that are planted in it."""

import re
from collections import Counter
from dataclasses import replace
from itertools import chain
from unittest import mock

import pytest

from kvferry.transfer.exchange.sends import StartPush
from kvferry.types import DevicePath
from tests.sim.faults import Faults
from tests.sim.handoff.plan import NUM_LAYERS, EngineSpec, Health, Plan
from tests.sim.handoff.planted import PLANTED, plant
from tests.sim.handoff.ranks import Rank
from tests.sim.handoff.scenarios import SCENARIOS
from tests.sim.handoff.scheduler import Instance
from tests.sim.handoff.world import World

MAX_SEEDS = 400
STEP_TOKENS = 16
# The scenario that finds each bug, and a seed to try first. Other bugs are found by the first few random plans.
FINDERS = {
    "tcp_payload_is_not_checked": ("damaged_on_tcp", 0),
    "handoffs_share_the_link": ("full_link", 3),
    "turns_ignore_sizes": ("full_link", 3),
    "overtaking_never_ends": ("full_link", 1),
    "any_peer_fills_the_link": ("full_link", 10),
    "wait_is_not_reported": ("full_link", 3),
    "no_revocation_mark": ("preempted_while_read", 5),
    "fill_without_confirmation": ("preempted_while_read", 2),
    "fill_fails_before_quiescence": ("aborted_while_written", 6),
    "offer_ends_while_read_in_place": ("aborted_while_read", 29),
    "withdrawal_blames_the_device": ("aborted_while_read", 5),
    "promise_outlives_preemption": ("preempted_after_promise", 2),
    "progress_ignores_slower_sources": ("segments_of_many_ranks", 12),
    "early_upload_ends_the_credit": ("segments_of_many_ranks", 2),
    "large_lease_waits": ("segments_of_many_ranks", 1),
    "staged_ahead_from_the_cursor": ("segments_of_many_ranks", 2),
    "slots_drained_while_in_use": ("random", 31),
    "credit_without_promise": ("random", 4),
    "no_digest_check": ("random", 17),
    "hold_ends_before_download": ("random", 30),
    "unstaged_slots_leak": ("random", 5),
    "declined_prefill_returns": ("random", 9),
    "silent_fallback": ("random", 42),
    "no_hold": ("direct_abort_with_late_writes", 3),
    "scheduler_frees_held_blocks": ("direct_abort_with_late_writes", 1),
    "failure_waits_for_the_hold": ("direct_with_frozen_processes", 1),
    "end_of_export_is_not_awaited": ("direct_with_frozen_processes", 16),
    "no_cap_on_holds": ("direct_holds_at_their_cap", 0),
    "rdma_confirmation_ignores_the_mark": ("direct_preempted_while_read", 260),
    "nixl_confirmation_ignores_the_mark": ("direct_preempted_while_read", 35),
    "pattern_is_not_compared": ("direct_path_is_broken", 2),
    "no_probe": ("direct_path_is_broken", 3),
    "no_wait_for_the_last_use": ("direct_with_busy_devices", 3),
    "no_wait_for_the_compute_event": ("direct_with_busy_devices", 0),
    "no_flush": ("direct_with_busy_devices", 2),
    "required_path_is_staged": ("direct", 3),
    "silent_staging": ("direct_path_is_broken", 0),
}


def require_invariants(scenario, seeds):
    for seed in seeds:
        violations = World(SCENARIOS[scenario](seed)).run().violations
        assert not violations, f"replay it with: make sim-handoff SEED={seed} ARGS='--scenario {scenario}'"


@pytest.mark.parametrize("first", range(0, 64, 16))
def test_handoff_invariants_hold_in_random_fault_scenarios(first):
    require_invariants("random", range(first, first + 16))


@pytest.mark.parametrize("first", range(0, 32, 16))
def test_handoff_invariants_hold_in_random_fault_scenarios_with_direct_device_transfers(first):
    require_invariants("direct", range(first, first + 16))


def test_damage_on_tcp_fails_some_handoffs_and_none_delivers_wrong_kv():
    worlds = [World(SCENARIOS["damaged_on_tcp"](seed)).run() for seed in range(8)]
    assert not any(world.violations for world in worlds)
    assert all(world.num_damaged for world in worlds)
    assert {outcome for world in worlds for outcome in world.outcomes.values()} == {True, False}


def test_handoffs_take_turns_on_a_full_link():
    require_invariants("full_link", (1, 4, 10))


def test_every_kind_of_gpu_to_gpu_transfer_failure_falls_back_to_host_staging():
    require_invariants("direct_path_is_broken", range(32))


@pytest.mark.parametrize(
    "scenario", sorted(SCENARIOS.keys() - {"mixed", "full_link", "random", "direct", "direct_path_is_broken"})
)
def test_handoff_invariants_hold_in_rare_races(scenario):
    require_invariants(scenario, {*range(6), *(seed for name, seed in FINDERS.values() if name == scenario)})


@pytest.mark.slow
@pytest.mark.parametrize("shard", [0, *(pytest.param(shard, marks=pytest.mark.extended) for shard in range(1, 16))])
@pytest.mark.parametrize("scenario", ["random", "direct"])
def test_handoff_invariants_hold_in_a_long_run_of_random_scenarios(scenario, shard, run_seed):
    require_invariants(scenario, range(1000 + 400 * run_seed, 1400 + 400 * run_seed)[shard::16])


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.parametrize("name", PLANTED)
def test_handoff_simulation_finds_an_injected_bug(name):
    scenario, first = FINDERS.get(name, ("random", 0))
    with plant(name):
        runs = (World(SCENARIOS[scenario](seed)).run() for seed in chain([first], range(MAX_SEEDS)))
        assert any(re.search(PLANTED[name].symptom, violation) for world in runs for violation in world.violations)


@pytest.mark.parametrize("scenario", ["random", "direct"])
def test_handoff_simulation_replays_a_seed_exactly(scenario):
    first, second = (World(SCENARIOS[scenario](7), is_traced=True).run() for _ in range(2))
    assert [line.split()[:2] for line in first.trace] == [line.split()[:2] for line in second.trace]
    assert first.outcomes == second.outcomes


def make_direct_plan(path, arrival_seconds, **prefill):
    engines = (
        EngineSpec("prefill", num_slots=16, device_path=path, **prefill),
        EngineSpec("decode", num_slots=16, device_path=path),
    )
    return Plan(0, engines, num_requests=12, prompt_tokens=(2, 8), arrival_seconds=arrival_seconds, early=0.0)


@pytest.mark.parametrize(("rdma", "nixl"), [(Health.BREAKS, Health.ABSENT), (Health.ABSENT, Health.BREAKS)])
def test_direct_transport_that_passes_its_self_test_but_fails_on_one_ranks_kv_is_suspended(rdma, nixl):
    world = World(make_direct_plan(DevicePath.AUTO, 4.0, tp_size=2, rdma=rdma, nixl=nixl, bad_rank=0)).run()
    assert not world.violations
    assert sum(world.outcomes.values()) >= 10


@pytest.mark.parametrize(("load_seconds", "max_failures"), [(10.0, 0), (1.0, 4)])
def test_hanging_rdma_transport_is_suspended_even_if_kv_loads_time_out_before_it_reports_an_error(load_seconds, max_failures):
    plan = make_direct_plan(DevicePath.AUTO, 6.0, rdma=Health.HANGS)
    world = World(replace(plan, uses_client=True))
    world.load_seconds = load_seconds
    assert not world.run().violations
    assert list(world.outcomes.values()).count(False) <= max_failures


class FlakyPortWorld(World):
    """Refuses the first connection to a data port, as a sidecar that dies after LocateChannel does."""

    has_refused = False

    def _connect_peer(self, located):
        if not self.has_refused:
            self.has_refused = True
            raise ConnectionRefusedError
        return super()._connect_peer(located)


def test_nixl_only_handoffs_recover_soon_after_a_connection_to_the_peer_fails():
    world = FlakyPortWorld(replace(make_direct_plan(DevicePath.NIXL, 1.0), network=Faults(delay=0.01))).run()
    assert not any(world.outcomes.values())
    assert not world.violations  # A plan with faults ends with hand-offs that must succeed.


class CountingWorld(World):
    """Counts the tokens of each request whose transfer has started."""

    def __init__(self, plan):
        super().__init__(plan)
        self.num_sent = Counter()

    def observe(self, table, event, commands):
        super().observe(table, event, commands)
        for grant in (command.ticket.grant for command in commands if isinstance(command, StartPush)):
            self.num_sent[grant.request.partition("-")[0]] += grant.tokens - grant.cached_tokens


def count_unsent(prefill_slots, decode_slots, length, pause=0.0):
    """Run 8 prompts at once, and return the unsent tokens at the end of each prefill. Decode starts ``pause`` seconds late."""
    prefill = EngineSpec("prefill", num_slots=prefill_slots, step_tokens=STEP_TOKENS, step_seconds=0.08)
    engines = prefill, EngineSpec("decode", num_slots=decode_slots)
    plan = Plan(0, engines, num_requests=8, prompt_tokens=(length, length), arrival_seconds=0.0, early=1.0, cached=0.0)
    world = CountingWorld(plan)
    num_unsent = []
    write = Rank.write
    submit = Instance.submit

    def run_kernel(rank, table, content, tokens, layers):
        if tokens.stop == length and layers.stop == NUM_LAYERS:
            num_unsent.append(length - world.num_sent[f"r{(content >> 8) - 1}"])
        write(rank, table, content, tokens, layers)

    def submit_late(instance, request):
        world.loop.call_later(pause if request.source else 0.0, submit, instance, request)

    with mock.patch.object(Rank, "write", run_kernel), mock.patch.object(Instance, "submit", submit_late):
        world.run()
    assert not world.violations
    assert list(world.outcomes.values()) == [True] * len(num_unsent) == [True] * 8
    return num_unsent


@pytest.mark.parametrize("decode_slots", [0, 16])
@pytest.mark.parametrize("prefill_slots", [0, 32])
def test_only_the_last_chunk_is_unsent_when_a_prefill_ends_at_concurrency_8(prefill_slots, decode_slots):
    assert max(count_unsent(prefill_slots, decode_slots, 3 * STEP_TOKENS)) <= STEP_TOKENS


def test_chunks_that_found_the_staging_pool_full_are_sent_during_the_prefill():
    assert max(count_unsent(24, 0, 8 * STEP_TOKENS, pause=0.3)) <= STEP_TOKENS
