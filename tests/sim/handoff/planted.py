"""Bugs that the simulation must find. Each one replaces a piece of the product."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from typing import NamedTuple
from unittest import mock

from msgspec import structs

from kvferry.transfer.exchange import reading
from kvferry.transfer.exchange.driver import Exchange
from kvferry.transfer.exchange.fills import FillProgress, FillState
from kvferry.transfer.exchange.marks import Marks
from kvferry.transfer.exchange.messages import Resident
from kvferry.transfer.exchange.names import Names
from kvferry.transfer.exchange.pages import PageTable
from kvferry.transfer.exchange.receiving import Receiving
from kvferry.transfer.exchange.serving import matching
from kvferry.transfer.exchange.serving.deliveries import Deliveries
from kvferry.transfer.exchange.serving.reporting import Reporter
from kvferry.transfer.exchange.serving.watches import Watches
from kvferry.transfer.exchange.turns import Turns
from kvferry.transfer.grants.arrivals import Arrivals
from kvferry.transfer.send.block_sends import BlockPlanner
from kvferry.types import DevicePath
from kvferry.workers.device.slots import SlotTable
from kvferry.workers.handoff.credits import BlockCredits, Credit
from kvferry.workers.handoff.direct.choice import Choice, PathChooser
from kvferry.workers.handoff.direct.pattern import Pattern
from kvferry.workers.handoff.direct.transfers import DirectTransfers
from kvferry.workers.handoff.memory import StagedMemory
from kvferry.workers.handoff.receiver import Receiver
from kvferry.workers.handoff.sender import Sender
from kvferry.workers.vllm.handoff.chunks import StagingPlanner
from kvferry.workers.vllm.handoff.device_cache import DeviceCache
from tests.sim.data_net import SimLink
from tests.sim.handoff.device import Copier
from tests.sim.handoff.rdma import Export


class Planted(NamedTuple):
    """``replacement`` gets the original function before its arguments. ``symptom`` matches the violation that it causes."""

    target: object
    attribute: str
    replacement: Callable
    symptom: str


PLANTED = {}


def plant(name):
    """Return a context in which the product has this bug."""
    target, attribute, replacement, _ = PLANTED[name]
    original = getattr(target, attribute)
    return mock.patch.object(target, attribute, lambda *arguments, **named: replacement(original, *arguments, **named))


def _replaces(target, attribute, symptom):
    def register(replacement):
        PLANTED[replacement.__name__] = Planted(target, attribute, replacement, symptom)
        return replacement

    return register


@_replaces(Marks, "is_revoked", "wrong KV")
def no_revocation_mark(*_):
    return False


@_replaces(SimLink, "is_intact", "wrong KV")
def tcp_payload_is_not_checked(*_):
    return True


@_replaces(FillProgress, "_end_grant", "wrong KV")
def fill_without_confirmation(original, fill, error):
    if error is None and fill.state is FillState.RECEIVING and fill.order.receive and fill.order.path is not DevicePath.NIXL:
        fill.pending.clear()
    return original(fill, error)


@_replaces(Receiving, "_step", "a transfer (writes blocks|accesses slots)")
def fill_fails_before_quiescence(original, receiving, number, event):
    original(receiving, number, event)
    fill, _ = receiving._fills.get(number, (None, None))
    if fill is not None and fill.state is FillState.REVOKING:
        receiving._post(fill.build_answer())


@_replaces(Sender, "_close", "a transfer accesses free blocks")
def offer_ends_while_read_in_place(original, sender, out, error):
    out.is_read_in_place = False
    original(sender, out, error)


@_replaces(PageTable, "take_drained", "a transfer accesses slots")
def slots_drained_while_in_use(original, pages, *_):
    return original(pages, 1, ())


@_replaces(BlockCredits, "take", "a receive lease waits for a prefill step")
def credit_without_promise(original, plan, _, *limits):
    return original(plan, None, *limits)


@_replaces(matching, "find_mismatch", "wrong KV")
def no_digest_check(*_):
    return None


@_replaces(Receiver, "_upload", "a device upload|wrong KV")
def load_ends_before_upload(original, receiver, segment, end):
    with mock.patch("kvferry.workers.handoff.receiver.when_copied", lambda _, on_end: on_end(None)):
        original(receiver, segment, end)


@_replaces(BlockPlanner, "plan", "wrong KV")
def a_frame_without_a_session_reverses_its_blocks(original, planner, batch, blocks, grant):
    first = grant.cached_tokens // planner.target.block_tokens
    return original(planner, batch, [*blocks[:first], *reversed(blocks[first:])], grant)


@_replaces(Arrivals, "find_complete_end", "wrong KV")
def progress_ignores_slower_sources(_, arrivals):
    return max((writer.pages.find_end(arrivals._grant.cached_tokens) for writer in arrivals._writers.values()), default=0)


@_replaces(Receiver, "_finish_if_idle", "wrong KV|a transfer accesses slots")
def early_upload_ends_the_credit(original, receiver, segment):
    if segment.num_uploaded and not segment.uploads:
        receiver._fills.pop(segment.fill, None)
        segment.fill = 0
    original(receiver, segment)


@_replaces(SlotTable, "count_receivable", "leave no room for a send|has not ended|a timeout without a fault")
def large_lease_waits(_, slots):
    return slots.num_slots


@_replaces(Deliveries, "_stage_ahead", "wrong KV")
def staged_ahead_from_the_cursor(original, deliveries, send, offer, ticket):
    end = send.end
    send.end = send.cursor
    original(deliveries, send, offer, ticket)
    if send.ahead and (num_tokens := send.ahead.end - send.cursor) and end + num_tokens <= ticket.grant.tokens:
        send.ahead.end = end + num_tokens
    send.end = end


@_replaces(StagedMemory, "copy", "wrong KV")
def copy_ignores_its_event(original, memory, cargo, slots, after, *, to_host):
    return original(memory, cargo, slots, mock.Mock(events=[]) if slots else after, to_host=to_host)


@_replaces(DeviceCache, "hold_until", "a device download accesses free blocks")
def hold_ends_before_download(original, cache, hold, _):
    original(cache, hold, [])


@_replaces(Sender, "_drop", "has slots")
def unstaged_slots_leak(original, sender, out, staging):
    if staging in (*out.jobs.values(), *out.prefetches.values()):
        original(sender, out, staging)


@_replaces(SlotTable, "_fits_quota", "leave no room for a send")
def no_room_kept_for_sends(*_):
    return True


@_replaces(Names, "admit", "has offers")
def declined_prefill_returns(original, names, name, *, is_unique, **_):
    return original(names, name, is_unique=is_unique)


@_replaces(Watches, "promise", "a receive lease waits for a prefill step")
def promise_outlives_preemption(original, watches, send, offer):
    original(watches, send, offer)
    offer.has_readers = bool(offer.sends or offer.requested)


@_replaces(Exchange, "_end_push", "GPUDirect is suspended")
def withdrawal_blames_the_device(original, exchange, order, report, error):
    if error is None and not order.is_probe and exchange._rank.is_revoked(order.key):
        exchange._pushes.pop(order.call, None)
        error = reading.make_refusal(order.ticket.grant.request, "it was withdrawn")
    original(exchange, order, report, error)


@_replaces(Reporter, "_explain", "slow path .* was not reported")
def silent_fallback(*_):
    return ""


@_replaces(Credit, "with_offset", "wrong KV")
def offset_ignores_earlier_credits(original, credit):
    return original(structs.replace(credit, before=credit.before[: credit.sources[0][1].num_cached]))


# --- direct paths ---------------------------------------------------------------------------------------------------------

_AT_ONCE = mock.Mock(events=[])


@_replaces(DirectTransfers, "_hold", "(NIXL read|RDMA write) writes blocks .* whose load has ended")
def no_hold(_, receiver, attempt):
    if receiver._attempts.get(attempt.load) is attempt:
        receiver._end(attempt)


@_replaces(StagingPlanner, "_touch", "(NIXL read|RDMA write) accesses free blocks")
def scheduler_frees_held_blocks(*_):
    return []


@_replaces(DirectTransfers, "_hold", "failure .* was not reported")
def failure_waits_for_the_hold(*_):
    pass


@_replaces(PathChooser, "_find_limit", "exceed their cap")
def no_cap_on_holds(*_):
    return ""


def _ignore_mark(path, original, exchange, order, *outcome):
    is_revoked = order.path is not path and exchange._rank.is_revoked(order.key)
    with mock.patch.object(exchange._rank, "is_revoked", return_value=is_revoked):
        original(exchange, order, *outcome)


@_replaces(Exchange, "_end_push", "wrong KV")
def rdma_confirmation_ignores_the_mark(*arguments):
    _ignore_mark(DevicePath.RDMA, *arguments)


@_replaces(Exchange, "_end_push", "wrong KV")
def nixl_confirmation_ignores_the_mark(*arguments):
    _ignore_mark(DevicePath.NIXL, *arguments)


@_replaces(Pattern, "read", "wrong KV")
def pattern_is_not_compared(original, pattern, block, after):
    return original(pattern, block, after)[0], lambda: 0


@_replaces(DirectTransfers, "_route", "wrong KV")
def no_probe(original, receiver, load, credit, peers, *arguments):
    """Trust a path at once, with the tokens that a probe would have returned."""
    engines = receiver._paths.copier.rank.world.engines
    tokens = tuple(engines[address.partition(":")[0]].ranks[rank].direct._token for address, _, rank, _ in peers)
    receiver.choosers[0].trust(peers, DevicePath.RDMA, tokens)
    original(receiver, load, credit, peers, *arguments)


@_replaces(DirectTransfers, "_route", "a kernel still uses")
def no_wait_for_the_last_use(original, receiver, load, *arguments):
    load.after = _AT_ONCE
    original(receiver, load, *arguments)


@_replaces(Sender, "_download", "wrong KV")
def no_wait_for_the_compute_event(original, sender, out, staging, payload, after, ready):
    original(sender, out, staging, payload, _AT_ONCE if isinstance(ready, Resident) else after, ready)


@_replaces(Copier, "flush_remote_writes", "RDMA write writes blocks .* whose load has ended")
def no_flush(*_):
    pass


@_replaces(Export, "close", "RDMA write writes blocks .* whose load has ended")
def end_of_export_is_not_awaited(original, export):
    original(export)
    (done := Future()).set_result(None)
    return done


@_replaces(PathChooser, "fall_back", "staged although its path is required")
def required_path_is_staged(_, __, why):
    return Choice(DevicePath.STAGED, why=why)


@_replaces(BlockCredits, "explain", "staging of .* was not reported")
def silent_staging(*_):
    pass


@_replaces(Turns, "_is_behind", "out of order: the mean")
def handoffs_share_the_link(*_):
    return False


@_replaces(Turns, "create", "out of order: a short")
def turns_ignore_sizes(original, *arguments):
    return structs.replace(original(*arguments), num_tokens=1)


@_replaces(Turns, "admit", "starves")
def overtaking_never_ends(original, turns, turn, *arguments):
    turn.overtaken_bytes = 0
    return original(turns, turn, *arguments)


@_replaces(Turns, "_fills_link", "holds up the others")
def any_peer_fills_the_link(_, turns, num_parts):
    return bool(num_parts)


@_replaces(Receiver, "_stamp_requests", "but reports")
def wait_is_not_reported(original, receiver, segment, turn):
    segment.load.idle_since = segment.posted_at
    return original(receiver, segment, turn)
