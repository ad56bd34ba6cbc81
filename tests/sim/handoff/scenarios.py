"""Plans that aim at races which random plans seldom hit."""

from __future__ import annotations

from dataclasses import replace
from random import Random

from kvferry.types import DevicePath
from tests.sim.faults import Faults
from tests.sim.handoff.full_link import draw_full_link_plan
from tests.sim.handoff.plan import Direct, EngineSpec, Health, Mishaps, Outages, Plan, draw_direct_plan, draw_plan

_PREFILL = EngineSpec("prefill", step_tokens=64, step_seconds=0.01)
_DECODE = EngineSpec("decode")
_STAGED = replace(_PREFILL, num_slots=16), replace(_DECODE, num_slots=16)


def preempted_while_read(seed):
    """The decode sidecar reads reused blocks before the prefill sidecar has seen the withdrawal."""
    network = Faults(delay=0.1, late=0.1)
    return Plan(
        seed,
        (_PREFILL, _DECODE),
        num_requests=12,
        prompt_tokens=(2, 8),
        arrival_seconds=6.0,
        early=1.0,
        mishaps=Mishaps(preempt=1.0),
        network=network,
    )


def damaged_on_tcp(seed):
    """Two hosts run with default settings, and the network between them flips bits."""
    prefill, decode = _STAGED if seed % 2 else (_PREFILL, _DECODE)
    engines = replace(prefill, host="one"), replace(decode, host="other")
    return Plan(seed, engines, num_requests=12, arrival_seconds=3.0, outages=Outages(damage=0.05))


def frozen_sender(seed):
    """A prefill sidecar wakes up after its rank has left it and reused the blocks that it sends."""
    engines = replace(_STAGED[0], direct=Direct.ON), _DECODE
    return Plan(seed, engines, prompt_tokens=(2, 8), outages=Outages(freezes=3), network=Faults(late=0.5))


def aborted_while_read(seed):
    """The sidecar reads the device while the rank withdraws the offer."""
    engines = replace(_STAGED[0], direct=Direct.ON, pause_seconds=0.05), _DECODE
    return replace(
        preempted_while_read(seed), engines=engines, mishaps=Mishaps(preempt=1.0, abort=0.1), network=Faults(delay=0.2, late=0.5)
    )


def aborted_while_written(seed):
    return Plan(seed, _STAGED, early=1.0, mishaps=Mishaps(abort=1.0), network=Faults(stall=0.3))


def preempted_after_promise(seed):
    return Plan(seed, _STAGED, early=1.0, mishaps=Mishaps(preempt=1.0))


def mutual_with_tiny_pools(seed):
    """Two engines prefill for each other through pools of four slots."""
    engines = EngineSpec("one", 2, num_slots=4, step_tokens=8), EngineSpec("other", num_slots=4, step_tokens=8)
    return Plan(seed, engines, ((0, 1), (1, 0)), uses_client=seed % 3 == 2, num_requests=8, arrival_seconds=0.0, early=0.7)


def segments_of_many_ranks(seed):
    """Credits cover several segments, which several ranks fill at their own pace, often from pools that must stage on demand."""
    plan = draw_plan(seed)
    random = Random(f"segments {seed}")
    engines = tuple(
        replace(
            spec,
            tp_size=random.choice((1, 2, 4)),
            pp_size=1,
            num_slots=random.choice((16, 16, 64)),
            segment_blocks=random.choice((1, 2, 3)),
            step_tokens=random.choice((16, 64)),
        )
        for spec in plan.engines
    )
    return replace(plan, engines=engines, num_heads=4 if plan.num_heads else 0, num_requests=4, prompt_tokens=(12, 40))


def _make_direct(path, prefill=_STAGED[0], decode=_STAGED[1]):
    return replace(prefill, device_path=path), replace(decode, device_path=path)


def _choose_path(seed):
    return (DevicePath.RDMA, DevicePath.NIXL)[seed % 2]


def direct_abort_with_late_writes(seed):
    """An aborted load's blocks are wanted again while its transfer still writes them."""
    mishaps = Mishaps(abort=0.7)
    network = Faults(late=0.5)
    return Plan(seed, _make_direct(_choose_path(seed)), uses_client=seed % 4 > 1, early=1.0, mishaps=mishaps, network=network)


def direct_preempted_while_read(seed):
    """A prefill sidecar wakes up to a completed transfer, whose blocks its rank has reused meanwhile."""
    engines = _make_direct(_choose_path(seed), replace(_STAGED[0], pause_seconds=0.1))
    plan = Plan(seed, engines, num_requests=8, prompt_tokens=(2, 8), arrival_seconds=20.0, early=1.0)
    return replace(plan, mishaps=Mishaps(preempt=1.0), outages=Outages(sender_naps=1.0), network=Faults(late=0.6))


def direct_with_frozen_processes(seed):
    """A NIC writes the cache long after the rank has left its frozen sidecar, and a read resumes with its source."""
    plan = Plan(seed, _make_direct(_choose_path(seed)), uses_client=seed % 4 > 1, prompt_tokens=(2, 8), early=1.0)
    return replace(plan, outages=Outages(mid_transfer=0.3), network=Faults(stall=0.6))


def direct_source_restarts(seed):
    engines = _make_direct(_choose_path(seed), replace(_STAGED[0], tp_size=2))
    return Plan(seed, engines, num_requests=10, prompt_tokens=(2, 8), arrival_seconds=3.0, outages=Outages(kills=2))


def direct_with_busy_devices(seed):
    """Requests overtake the kernels that compute their source, and those that last used their destination."""
    prefill = replace(_STAGED[0], step_seconds=0.05)
    decode = replace(_STAGED[1], reuse_seconds=0.05)
    return Plan(seed, _make_direct(_choose_path(seed), prefill, decode), uses_client=seed % 4 > 1, arrival_seconds=0.4, early=1.0)


def direct_holds_at_their_cap(seed):
    """Loads for most of the cache are aborted while their reads are slow."""
    engines = _make_direct(DevicePath.NIXL, decode=replace(_STAGED[1], num_slots=64))
    plan = Plan(seed, engines, num_requests=5, prompt_tokens=(180, 190), arrival_seconds=0.0, early=1.0, cached=0.0)
    return replace(plan, mishaps=Mishaps(abort=1.0), network=Faults(late=1.0, stall=1.0))


def direct_path_is_broken(seed):
    """Each path is broken in each way, on the only source of a load or on one of two."""
    health = [Health.BREAKS, Health.GARBLES, Health.DROPS, Health.FAILS][seed // 2 % 4]
    rdma, nixl = (health, Health.ABSENT) if seed % 2 else (Health.ABSENT, health)
    prefill = replace(_STAGED[0], tp_size=1 + seed // 8 % 2, rdma=rdma, nixl=nixl, bad_rank=0)
    return Plan(seed, _make_direct(DevicePath.AUTO, prefill), num_requests=3, prompt_tokens=(2, 8))


def draw_mixed_plan(seed):
    """Every fifth seed checks the order of hand-offs, and the others inject faults."""
    return draw_plan(seed) if seed % 5 else draw_full_link_plan(seed)


SCENARIOS = {
    "mixed": draw_mixed_plan,
    "full_link": draw_full_link_plan,
    "random": draw_plan,
    "direct": draw_direct_plan,
    **{
        make.__name__: make
        for make in (
            preempted_while_read,
            damaged_on_tcp,
            frozen_sender,
            aborted_while_read,
            aborted_while_written,
            preempted_after_promise,
            mutual_with_tiny_pools,
            segments_of_many_ranks,
            direct_abort_with_late_writes,
            direct_preempted_while_read,
            direct_with_frozen_processes,
            direct_source_restarts,
            direct_with_busy_devices,
            direct_holds_at_their_cap,
            direct_path_is_broken,
        )
    },
}
