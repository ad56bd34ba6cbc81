"""Audits a run's requests, as a router does. No copy may be blamed, and those that no fault touches must be compared whole."""

from array import array

from kvferry.common.protocol.audits import PARAM, VERSION, Action, Order, join_replies
from kvferry.common.protocol.copies import compare_copy
from kvferry.common.protocol.sketches import Outcome
from tests.sim.sglang.plan import DECODE, PREFILL

KEY = "an-audit-key"
_NO_PREFILL_HOST = "2.2.2.2"  # SGLang then skips the hand-off, and connects to nothing.


def build_order(action, flight):
    return {PARAM: Order(action, flight.name, VERSION).encode(KEY) | {"room": str(flight.room)}}


def _collect(instance, side, flight):
    replies = []
    while not replies or replies[-1].get("has_more"):
        request = flight.build_input()
        request.rid = f"collect-{len(replies)}-{flight.name}"
        request.input_ids = array("q", [0])
        request.bootstrap_host = _NO_PREFILL_HOST
        request.sampling_params.max_new_tokens = 1
        request.sampling_params.custom_params = build_order(Action.COLLECT, flight)
        outputs, _ = instance.step([request])
        while not any(name == request.rid and reason for name, _, reason in outputs):
            outputs += instance.step([])[0]
        found = [reply for name, _, reply in outputs if name == "sketch"]
        assert found, f"{side} ignores the order to collect {flight.name}: {outputs}"
        replies += found
    return join_replies(replies)


def check_audits(instances, flights, counts, *, may_have_gaps):
    """Yield what is wrong with the audits of the requests that a decode instance has continued."""
    sketches = {each: _collect(instances[DECODE], DECODE, each) for each in flights if each.tokens}
    for flight, sketch in sketches.items():
        source = sketches[flight.original] if flight.original else _collect(instances[PREFILL], PREFILL, flight)
        verdict = compare_copy(sketch, [source])
        counts[f"audit {verdict.outcome}"] += 1
        obstacle = sketch.obstacle or source.obstacle
        if verdict.outcome is Outcome.WRONG:
            yield f"the audit blames {flight.name}: {verdict.reason}"
        is_promised = not (may_have_gaps or flight.has_failed) and (sketch.num_loaded or obstacle)
        if is_promised and verdict.outcome is Outcome.UNTESTED:
            yield f"the audit does not compare {flight.name}: {obstacle or verdict.reason}"
