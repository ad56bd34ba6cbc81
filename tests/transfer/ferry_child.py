"""One side of a path as a process of its own, to be stopped and killed: ``python -m tests.transfer.ferry_child ROLE …``.

``sender TICKET POLICY LAYOUT`` announces all layers of the ticket's prompt but the first, says so, and waits.
``receiver DIRECTORY LAYOUT`` answers each line of its input, a JSON object, with one of its output: ``open`` a grant of so
many tokens (its ticket), ``wait`` for the end of a grant, ``adopt`` it,
``digest`` its pages, the ``order`` of arrivals, all blocks ``free``.
"""

from __future__ import annotations

import json
import sys
import threading
from pathlib import Path as FilePath
from typing import Any

from kvferry.config import PathPolicy
from kvferry.handoff import Grant, Ticket
from kvferry.layout import Layout
from kvferry.types import GrantId
from tests.support.credentials import join_local_fleet
from tests.transfer.ferry_rig import Rig, Target, digest, send, spans_by_layer, ticket_from_json, ticket_to_json


def run_sender(ticket: Ticket, policy: PathPolicy) -> None:
    source = Rig(FilePath()).source(policy, ticket.layout)
    tokens = ticket.grant.tokens
    handoff = source.engine.open(ticket, source.blocks(tokens), 60)
    send(handoff, spans_by_layer(ticket.grant, ticket.layout.layers)[:0:-1])  # backwards, so that each is a frame of its own
    print("announced", flush=True)
    threading.Event().wait()


def run_receiver(directory: FilePath, layout: Layout) -> None:
    target = Target.make(directory, layout, copy_threads=1)  # frames arrive in their order
    grants: dict[int, Grant] = {}
    for line in sys.stdin:
        print(json.dumps(_answer(target, grants, json.loads(line))), flush=True)


def _answer(target: Target, grants: dict[int, Grant], request: dict[str, Any]) -> object:
    gate = target.gate
    match request:
        case {"open": tokens}:
            grant = gate.open(tokens)
            grants[grant.grant] = grant
            return ticket_to_json(target.ticket(grant))
        case {"wait": number}:
            grant_id = GrantId(number)
            gate.wait(lambda: grant_id in gate.completed or grant_id in gate.failed)
            return "complete" if grant_id in gate.completed else type(gate.failed[grant_id]).__name__
        case {"adopt": number}:
            gate.adopt(grants[number])
            return True
        case {"digest": number}:
            return digest(target.pages(grants[number]))
        case {"order": _}:
            return json.dumps([grant_id for grant_id, _ in gate.arrivals])
        case {"free": _}:
            gate.wait_all_free()
            return True
        case _:
            raise ValueError(request)


if __name__ == "__main__":
    join_local_fleet()
    match sys.argv[1:]:
        case ["sender", text, policy_text, layout_text]:
            run_sender(ticket_from_json(text, Layout.from_json(layout_text)), PathPolicy.parse(policy_text))
        case ["receiver", directory_text, layout_text]:
            run_receiver(FilePath(directory_text), Layout.from_json(layout_text))
        case _:
            sys.exit(__doc__)
