"""The order of hand-offs on a modelled link at real sizes. tests/sim/handoff checks it through the ranks and sidecars."""

from collections import Counter
from statistics import mean

import pytest

from kvferry.transfer.exchange.turns import Turns

GB = 10**9


def run(jobs, limits=None, capacity=GB):
    """Return when each job of (peer, tenant, bytes) ends. Peers share the link equally, up to their ``limits``."""
    limits = limits or {}
    turns = Turns()
    unsent = {turns.create(n, str(n), peer, tenant, size, 15): size for n, (peer, tenant, size) in enumerate(jobs)}
    parts = {}  # The bytes left of each (turn, size, start, bytes before it).
    ends = [0.0] * len(jobs)
    now = 0.0

    def request(turn):
        while unsent[turn] and (num_parts := sum(part[0] is turn for part in parts)) < 3:
            size = min(unsent[turn], turns.choose_part_bytes(turn.peer) * (num_parts + 1) // 3)
            if not turns.admit(turn, size, now):
                break
            parts[turn, size, now, unsent[turn]] = size
            unsent[turn] -= size
            turns.begin_part(turn, size, now)
        turns.set_backlogged(turn, unsent[turn] > 0 and turn not in turns.waiting, now)

    for turn in unsent:
        request(turn)
    while parts:
        counts = Counter(part[0].peer for part in parts)
        rates = {}
        unused = capacity
        for peer in sorted(counts, key=lambda peer: limits.get(peer, capacity)):
            share = min(limits.get(peer, capacity), unused / (len(counts) - len(rates)))
            rates[peer] = share / counts[peer]
            unused -= share
        step = min(0.1, *(left / rates[part[0].peer] for part, left in parts.items()))
        now += step
        for part in list(parts):
            turn, size, start, _ = part
            parts[part] -= step * rates[turn.peer]
            if parts[part] < 1:
                del parts[part]
                ends[turn.owner] = now
                turns.end_part(turn, size, now)
                turns.measure(turn.peer, size, now - start, now)
                request(turn)
        for turn in turns.iterate_waiting():
            request(turn)
    assert turns.is_empty
    return ends


@pytest.mark.parametrize("num_peers", [1, 4, 12])
def test_mean_completion_is_near_that_of_the_best_order(num_peers):
    seconds = [2, 0.5, 1, 0.25] * 3
    ends = run([(n % num_peers, "", int(each * GB)) for n, each in enumerate(seconds)])
    best = [sum(sorted(seconds)[: n + 1]) for n in range(len(seconds))]
    assert mean(ends) < 1.15 * mean(best)


def test_ranks_with_links_of_different_speeds_finish_in_the_same_order():
    jobs = [(0, "", size * GB // 4) for size in (4, 2, 2, 1, 3, 2)]
    for capacity in (GB, 2 * GB):
        ends = run(jobs, capacity=capacity)
        assert sorted(range(len(jobs)), key=ends.__getitem__) == [3, 1, 2, 5, 4, 0]


@pytest.mark.parametrize("share", [0.01, 0.1, 0.5])
def test_slow_peer_leaves_the_rest_of_the_link_to_others(share):
    jobs = [("slow", "", int(12 * share * GB)), ("fast", "", int(12 * (1 - share) * GB))]
    assert run(jobs, {"slow": share * GB})[1] < 12 / 0.85


@pytest.mark.parametrize("is_link_full", [False, True])
def test_one_late_part_shows_that_a_peer_has_slowed_down_unless_others_filled_the_link(is_link_full):
    part_bytes = 10**6
    turns = Turns()
    for number in range(1, 25):
        turns.measure("first", part_bytes, 0.2, 0.2 * number)
    first = turns.create(0, "0", "first", "", 1, 15)
    second = turns.create(1, "1", "second", "", 2, 15)
    turns.begin_part(first, 4 * part_bytes, 4.8)
    assert not turns.admit(second, part_bytes, 4.8)
    for number in range(1, 10 if is_link_full else 4):
        turns.measure("second", part_bytes, 0.2, 4.8 + 0.2 * number)
    turns.end_part(first, part_bytes, 6.8)
    turns.measure("first", part_bytes, 2.0, 6.8)
    assert turns.admit(second, part_bytes, 6.8) != is_link_full


@pytest.mark.parametrize("num_peers", [2, 8])
def test_peers_that_fill_the_link_only_together_are_served_together(num_peers):
    jobs = [(peer, "", 12 * GB // num_peers) for peer in range(num_peers)]
    assert max(run(jobs, dict.fromkeys(range(num_peers), GB / num_peers))) < 12 / 0.85


def test_short_handoffs_of_one_tenant_do_not_pass_those_of_another():
    long, *_ = run([(0, "a", GB), *[(0, "b", GB // 2)] * 6])
    assert long < 2.2


def test_handoffs_with_a_silent_peer_do_not_time_out_one_after_another():
    turns = Turns()
    first, second, third = (turns.create(n, str(n), "peer", "", 1, max_silence=15) for n in range(3))
    turns.begin_part(first, 10**7, 0)
    assert not turns.admit(second, 10**7, 0)
    assert turns.admit(second, 10**7, 1)
    turns.begin_part(second, 10**7, 1)
    assert not turns.admit(third, 10**7, 14)
    assert turns.admit(third, 10**7, 16)


def test_burst_of_a_rate_limiter_is_not_taken_for_the_capacity():
    turns = Turns()
    turns.measure("peer", 1 << 20, 0.001, 1)
    assert turns.choose_part_bytes("peer") == Turns().choose_part_bytes("peer")


def test_full_link_drains_and_then_goes_to_the_shortest_arrival():
    turns = Turns(max_parts_ahead=4)
    first, second, third, tiny = (turns.create(n, str(n), n, "", 4 - n, 15) for n in range(4))
    second.is_long = third.is_long = True
    part = turns.choose_part_bytes(0)
    turns.begin_part(first, 3 * part, 0)
    assert [turns.admit(turn, part, 0) for turn in (second, third, first, tiny)] == [False, False, False, True]
    turns.end_part(first, 2 * part, 0.06)
    assert [turns.admit(turn, part, 0.06) for turn in (first, second, third)] == [False, False, True]
