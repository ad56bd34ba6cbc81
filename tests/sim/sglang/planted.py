"""Bugs that the seeds must find. All schedulers have them from the start, and a shared number turns one on."""

import multiprocessing
import re
from collections.abc import Callable
from contextlib import contextmanager
from functools import partial
from pkgutil import resolve_name
from typing import NamedTuple

from tests.sim.sglang.plan import CROWDING_TOKENS

_PD = "kvferry.workers.sglang.handoff"
_active = multiprocessing.RawValue("i", -1)


class Bug(NamedTuple):
    """``replacement`` gets the original function, and then its arguments. Its plans have a request that it ``concerns``."""

    family: str
    target: str
    replacement: Callable
    symptom: re.Pattern
    concerns: Callable = lambda request: True


def _is_crowding(request):
    return len(request.prompt) == CROWDING_TOKENS


def _has_update(request):
    return request.update_after


def _has_move(*obstacles):
    return lambda request: request.move and request.move.obstacle in obstacles


def _send_reversed(send, sender, pages, *arguments, **options):
    return send(sender, pages.flip(0), *arguments, **options)


def _use_neighbor(list_blocks, manager, payloads):
    return [blocks - 1 if manager.role.prefills else blocks for blocks in list_blocks(manager, payloads)]


def _ignore_version(unpack, raw, _version, *arguments):
    return unpack(raw, "1", *arguments)


def _lose_first_token(view, manager, index):
    tokens, *others = view(manager, index)
    return [tokens if manager.role.prefills else memoryview(bytearray(tokens)), *others]


def _skip_later_holds(abort, receiver, load, error):
    """Keep the KV pages of a failed load while a read can write them, but not its windows and states."""
    abort(receiver, load, error)
    if (attempt := receiver._attempts.get(load)) and attempt.credit.view > 1:
        receiver._end(attempt)


_ABORT = "kvferry.workers.handoff.direct.transfers:DirectTransfers.abort"
_SUSPENSIONS = "kvferry.workers.sglang.compat.moves:Suspensions"
_COMPAT = "kvferry.workers.sglang.compat"
_LOADS = f"{_COMPAT}.early_sends:list_load_events"
_REPORTS = "kvferry.workers.sglang.request.tracker"
PLANTED = {
    "pages_out_of_order": Bug("plain", f"{_PD}.prefill:Sender.send", _send_reversed, re.compile("reads wrong KV")),
    "first_token_lost": Bug("plain", f"{_PD}.rank:Manager.view_aux", _lose_first_token, re.compile("wrong output")),
    "other_weights_accepted": Bug("plain", f"{_PD}.decode:unpack_metadata", _ignore_version, re.compile("reads wrong KV")),
    "cached_prefix_sent_again": Bug(
        "plain", f"{_PD}.prefill:Sender.pop_decode_prefix_len", lambda *_: 0, re.compile("failed without a fault")
    ),
    "wrong_window": Bug("windows", f"{_PD}.rank:Manager.list_other_blocks", _use_neighbor, re.compile("reads wrong KV")),
    "wrong_state": Bug("states", f"{_PD}.rank:Manager.list_other_blocks", _use_neighbor, re.compile("reads a wrong state")),
    "step_in_flight": Bug(
        "overlapped_states", f"{_SUSPENSIONS}.finish_step", lambda *_: None, re.compile("without a fault"), _has_move(None)
    ),
    "retraction_in_flight": Bug(
        "overlapped_states", f"{_COMPAT}.steps:lacks_memory", lambda *_: False, re.compile("wrong state"), _is_crowding
    ),
    "trail_unchecked": Bug(
        "plain",
        f"{_REPORTS}:find_model_difference",
        lambda *_: None,
        re.compile("despite the obstacle"),
        _has_move("weights", "adapter"),
    ),
    "weights_named_early": Bug(
        "plain", f"{_REPORTS}:ComputationTracker.is_changed_by", lambda *_: False, re.compile("wrong weights"), _has_update
    ),
    "takeover_too_early": Bug(
        "plain", f"{_COMPAT}.reports:_awaits_token", lambda *_: False, re.compile("before its next token"), _has_move(None)
    ),
    "withdrawal_ignored": Bug(
        "plain", f"{_PD}.moves:Moves._withdraw", lambda *_: None, re.compile("obstacle withdrawal"), _has_move("withdrawal")
    ),
    "load_not_awaited": Bug("stored", _LOADS, lambda *_: [], re.compile("reads wrong KV")),
    "loaded_prefix_sent_late": Bug("stored", _LOADS, lambda *_: None, re.compile("has not offered")),
    "window_freed_early": Bug("direct", _ABORT, _skip_later_holds, re.compile("is freed while")),
    "audited_pages_freed": Bug(
        "plain",
        "kvferry.workers.sglang.compat.audit_holds:Holds._release",
        lambda _original, _holds, release, req, **options: release(req, **options),
        re.compile("the audit does not compare"),
    ),
}


def install():
    def wrap(number, bug, original):
        def call(*arguments, **options):
            function = partial(bug.replacement, original) if _active.value == number else original
            return function(*arguments, **options)

        return call

    for number, bug in enumerate(PLANTED.values()):
        *path, name = re.split("[.:]", bug.target)
        owner = resolve_name(".".join(path))
        setattr(owner, name, wrap(number, bug, getattr(owner, name)))


@contextmanager
def plant(name):
    _active.value = list(PLANTED).index(name)
    try:
        yield
    finally:
        _active.value = -1
