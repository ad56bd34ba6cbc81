"""Names the duty that placement has in effect given an instance of role ``both``. Pure."""

from __future__ import annotations

from kvferry.common.protocol.features import OptionalFeature
from kvferry.router.estimates.fits import MIN_CLEAR_RATIO
from kvferry.router.fleet.records import Record
from kvferry.types import Role

_NEEDED_FEATURES = (OptionalFeature.HANDOFFS, OptionalFeature.KV_LOADS, OptionalFeature.WEIGHT_IDENTITY)


def explain_isolation(record: Record) -> str:
    """Return why an instance can take part in no hand-off, or nothing if it can."""
    for off in record.features_off:
        if off.feature in _NEEDED_FEATURES:
            return f"It cannot hand off KV, because {off.reason}."
    return "" if record.keeps_kv else "It keeps no KV for hand-offs, as without a KV connector or a sidecar."


def describe_duty(record: Record) -> tuple[Role, str]:
    """Return an instance's duty, and a sentence that explains it."""
    if reason := explain_isolation(record):
        return Role.DECODE, reason
    handoffs = record.backlog.handoffs
    majority = 1 / MIN_CLEAR_RATIO if record.duty is Role.PREFILL else MIN_CLEAR_RATIO
    if handoffs.num_recent_handoffs > majority * (handoffs.num_recent_responses + 1):
        return Role.PREFILL, "It hands off most of its requests."
    return Role.DECODE, "It generates the responses to most of its requests."
