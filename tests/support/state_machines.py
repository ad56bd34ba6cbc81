"""Generate ``docs/design/state-machines.md`` from the transition tables in the code."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator, Mapping
from enum import Enum
from pathlib import Path
from types import ModuleType
from typing import Any

from kvferry.errors import CancelledByCallerError, ChecksumMismatchError, InternalError, PeerUnavailableError
from kvferry.kvstore import hold_steps
from kvferry.kvstore.daemon.pools import lifecycle
from kvferry.node import NodeState
from kvferry.router.fleet import pairs
from kvferry.router.request import lifecycle as attempt
from kvferry.router.request import steps
from kvferry.transfer.exchange import fills, sends
from kvferry.transfer.grants import table as grants
from kvferry.transfer.send import peer_links, session

PAGE = Path(__file__).parents[2] / "docs" / "design/state-machines.md"

_Edge = tuple[Enum, str, Enum]

_HEADER = """# State machines

`pytest tests/tooling/test_state_machines.py --rewrite` generates this page from the transition tables in the code.
Arrows are labelled with event names. A transition that is not drawn raises an internal error and leaves the state unchanged.
Late events for finished work are ignored, and old entries are removed.
"""

_DESCRIPTIONS = {
    "Request": "The router runs attempts until the request completes or can no longer be retried. Two overlap only in a move.",
    "Prefill/decode pair": "The router tracks the health of each instance, and each pair whose hand-off has failed.",
    "Node": "A sidecar's state determines whether it accepts new work and when it may exit.",
    "Block ownership": (
        "A hold on blocks is TIMED while it has a deadline: it is a grant that no worker has adopted yet, or a lease that is\n"
        "renewed during a remote read. A BOUND hold lasts as long as the attached worker does. Blocks stay in QUARANTINE while\n"
        "a peer may still access them."
    ),
    "Grant": (
        "The receiving sidecar tracks each grant until its blocks are adopted or freed. `quiesced` means that the write window\n"
        "is closed and no write is in progress; blocks are never freed earlier. `revoked` includes expiry."
    ),
    "Hand-off": "The sending sidecar tracks each hand-off until no frame is in flight and its source blocks can be reused.",
    "Request for KV": (
        "The prefill sidecar matches each request with an offer, and fills its grant with one push for each run of readable\n"
        "blocks. STAGING waits for the rank to download blocks into slots. ABORTING has failed, but its push may read them.\n"
        "The confirmation is sent just before `served`, and the offer is closed and released after it."
    ),
    "Fill": (
        "The decode sidecar joins each grant with the answers of the ranks that write it. `closed` means that no write can land\n"
        "any more. A fill succeeds only when every source has also confirmed that it read valid pages."
    ),
    "Peer link": "The sending sidecar connects to a peer on first use and backs off exponentially while it is unreachable.",
}


def page() -> str:
    """Return the page as Markdown."""
    return _HEADER + "".join(_render_section(*machine) for machine in _machines())


def _render_section(title: str, module: ModuleType, initial: Enum, edges: Iterable[_Edge]) -> str:
    diagram = "".join(_render_diagram(initial, edges))
    source = module.__name__.removeprefix("kvferry.").replace(".", "/") + ".py"
    return f"\n## {title}\n\n{_DESCRIPTIONS[title]}\n\n`{source}`\n\n```mermaid\nstateDiagram-v2\n{diagram}```\n"


def _machines() -> Iterator[tuple[str, ModuleType, Enum, Iterable[_Edge]]]:
    yield "Request", attempt, attempt.State.CHOOSING, _explore_request_edges()
    yield "Prefill/decode pair", pairs, pairs.PairState.NEW, _edges(pairs._TRANSITIONS)
    yield "Node", lifecycle, NodeState.STARTING, _edges(lifecycle.TRANSITIONS)
    yield "Block ownership", hold_steps, hold_steps.HoldState.ABSENT, _edges(hold_steps.TRANSITIONS)
    yield "Grant", grants, grants.GrantState.GRANTED, _edges(grants.TRANSITIONS)
    yield "Hand-off", session, session.SessionState.OPEN, _edges(session.TRANSITIONS)
    yield "Request for KV", sends, sends.SendState.WAITING, _edges(sends.TRANSITIONS)
    yield "Fill", fills, fills.FillState.RECEIVING, _edges(fills.TRANSITIONS)
    yield "Peer link", peer_links, peer_links.LinkState.ABSENT, _edges(peer_links.TRANSITIONS)


def _edges(table: Mapping[Any, Enum]) -> Iterator[_Edge]:
    for (state, event), target in table.items():
        yield state, _format_event(event.name), target


def _render_diagram(initial: Enum, edges: Iterable[_Edge]) -> Iterator[str]:
    """Yield Mermaid lines, merging all events between the same two states into one arrow."""
    events: dict[tuple[Enum, Enum], dict[str, None]] = {}
    for state, event, target in edges:
        events.setdefault((state, target), {})[event] = None
    yield f"    [*] --> {initial.name}\n"
    for (state, target), names in events.items():
        yield f"    {state.name} --> {target.name}: {', '.join(names)}\n"


def _explore_request_edges() -> list[_Edge]:
    """Find the request machine's edges by breadth-first search, because its table holds handlers instead of target states."""
    errors = PeerUnavailableError("lost"), InternalError("bug"), ChecksumMismatchError("corrupt"), CancelledByCallerError("left")
    events: list[steps.RequestEvent] = [
        steps.Chosen(aggregated=True), steps.DecodeReady(),
        steps.Chosen(), steps.Prepared(), steps.Decoded(last=False), steps.Decoded(last=True),
        steps.Closed(steps.Part.PREFILL), steps.Closed(steps.Part.DECODE),
        *(steps.Failed(part, error, resumable=True) for part in steps.Part for error in errors),
        steps.TimerFired(), steps.DeadlinePassed(), steps.CallerLeft(), steps.Moved(), steps.TookOver(), steps.Stayed(),
        steps.Recalled(),
    ]  # fmt: skip
    found: dict[_Edge, None] = {}
    machine = attempt.Attempts(attempt.Rules(deadline=1e9, max_attempts=3, max_failovers=1))
    machine.start()
    todo = [machine]
    seen = {_snapshot(machine)}
    while todo:
        machine = todo.pop(0)
        for event in events:
            if isinstance(event, (steps.Moved, steps.Recalled)) and machine.attempt > 1:  # Nothing else bounds their number.
                continue
            after = copy.deepcopy(machine)
            try:
                after.handle(event, 0.0)
            except InternalError:
                continue
            found[machine.state, _format_event(type(event).__name__), after.state] = None
            if _snapshot(after) not in seen:
                seen.add(_snapshot(after))
                todo.append(after)
    order: list[Enum] = list(attempt.State)
    return sorted(found, key=lambda edge: (order.index(edge[0]), order.index(edge[2]), edge[1]))


def _snapshot(machine: attempt.Attempts) -> str:
    return repr({name: value for name, value in vars(machine).items() if name not in ("_rules", "_last_error")})


def _format_event(name: str) -> str:
    """Convert a name such as ALL_ARRIVED or DecodeReady to lower-case words."""
    spaced = "".join(f" {letter}" if letter.isupper() and not name.isupper() and "_" not in name else letter for letter in name)
    return spaced.replace("_", " ").strip().lower()
