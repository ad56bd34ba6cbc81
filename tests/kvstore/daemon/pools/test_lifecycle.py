"""A daemon's life: every order of events, and when it may leave."""

from __future__ import annotations

import asyncio
import threading
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.clock import ManualClock
from kvferry.errors import InternalError, PeerUnavailableError
from kvferry.handoff import DataEndpoint
from kvferry.keys import Fingerprint
from kvferry.kvstore.daemon.blocks.store import PoolGeneration
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.pools.lifecycle import SETTLED_SECONDS, TRANSITIONS, Lifecycle, NodeEvent
from kvferry.layout import DType, Layout
from kvferry.node import NodeState, WorkerInfo
from kvferry.types import Incarnation, NodeAddress, NodeId, Role

steps = st.lists(
    st.one_of(
        st.sampled_from(["attached", "left"]).map(lambda name: (name, 0.0)),
        st.tuples(st.just("drain"), st.floats(0, 10)),
        st.tuples(st.sampled_from(["busy", "idle"]), st.floats(0, 2)),
    ),
    max_size=40,
)


@given(steps)
def test_draining_node_stops_once_it_is_idle_or_at_its_deadline(steps: list[tuple[str, float]]) -> None:
    life = Lifecycle()
    now = 0.0
    has_worker = False
    asked: float | None = None
    idle_since: float | None = None
    over = False
    for step, seconds in steps:
        if step == "drain":
            life.drain(now + seconds)
            asked = now + seconds
        elif step == "left" and has_worker:
            life.worker_left()
            has_worker = False
        elif step == "attached" and not has_worker and life.takes_work:
            life.worker_attached()
            has_worker = True
        elif step in ("busy", "idle"):
            now += seconds
            if asked is not None:
                idle_since = None if step == "busy" else now if idle_since is None else idle_since
                over = over or now >= asked or (idle_since is not None and now - idle_since >= SETTLED_SECONDS)
            life.look(busy=step == "busy", now=now)
        expected = NodeState.READY if has_worker else NodeState.STARTING
        if asked is not None:
            expected = NodeState.STOPPED if over else NodeState.DRAINING
        assert life.state is expected
        assert life.takes_work == (asked is None)


@given(st.lists(st.sampled_from(NodeEvent), max_size=12))
def test_invalid_node_state_transition_raises_and_keeps_the_state(events: list[NodeEvent]) -> None:
    life: Any = Lifecycle()
    for event in events:
        before = life.state
        target = TRANSITIONS.get((before, event))
        if target is None:
            with pytest.raises(InternalError, match=f"{event.name} is invalid in node state {before.name}"):
                life._transition(event)
        else:
            life._transition(event)
        assert life.state is (before if target is None else target)


def test_a_draining_node_never_becomes_ready_again() -> None:
    leaving = {NodeState.DRAINING, NodeState.STOPPED}
    assert all(target in leaving for (state, _), target in TRANSITIONS.items() if state in leaving)
    assert {state for state, _ in TRANSITIONS} == set(NodeState)


async def test_worker_is_refused_if_the_node_stops_while_it_attaches() -> None:
    layout = Layout(layers=1, tensors=2, heads=1, head_dim=1, dtype=DType.FLOAT32, block_tokens=1)
    ending = threading.Event()

    def new_generation(layout: Layout, fingerprint: Fingerprint, settled: object) -> PoolGeneration:
        """One that takes its time to end."""
        parts: Any = SimpleNamespace(worker_left=lambda error: None, close=ending.wait, fingerprint=fingerprint, layout=layout)
        parts.ask = lambda question: 0
        return PoolGeneration(parts, parts, parts, parts)

    address = NodeAddress(NodeId("n"), Incarnation("0" * 16))
    clock = ManualClock()
    node = CachePool(address, DataEndpoint("h", "/d", "t:1"), 1 << 10, clock, new_generation)
    workers = [
        WorkerInfo(Role.DECODE, "t", "m", "/m", 8, layout, Fingerprint("model", revision, "float32")) for revision in ("1", "2")
    ]
    first, _ = await node.attach(workers[0])
    node.detach(first)
    second = asyncio.create_task(node.attach(workers[1]))
    await asyncio.sleep(0)
    node.lifecycle.drain(clock.now())
    assert node.lifecycle.look(busy=False, now=clock.now()) is NodeState.STOPPED
    ending.set()
    with pytest.raises(PeerUnavailableError, match="is draining"):
        await second
