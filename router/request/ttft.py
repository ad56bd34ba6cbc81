"""Splits a request's time to first token into stages that add up to it. Pure (no I/O).

Each moment belongs to the one stage that the first token was waiting for. Work that runs beside the prefill, such as the decode
instance's tokenizing or the transfer of earlier chunks, therefore counts only for as long as it outlasts the prefill.
"""

from __future__ import annotations

import math
from enum import StrEnum

from kvferry.handoff import HandoffReport
from kvferry.router.fleet.instances import VLLM, Pair
from kvferry.router.request.timeline import Span, Timeline


class TtftStage(StrEnum):
    """A stage of a request's time to first token. The values appear as metric labels and JSON keys, so they must not change."""

    PARSE = "parse"
    """The router receives and parses the body."""
    LOOKUP = "lookup"
    """The router looks up which instances have cached the prompt's prefix."""
    QUEUE = "queue"
    """The request waits in the router for admission or for an instance."""
    RETRY = "retry"
    """The time lost to failed attempts: from dispatching the first attempt to dispatching the one that produced the token."""
    TOKENIZE = "tokenize"
    """The engines' API servers parse, template and tokenize the prompt."""
    PREFILL = "prefill"
    """The request waits in the engine, which loads stored KV and computes the rest."""
    LINK_QUEUE = "link_queue"
    """The KV is computed, and waits for other hand-offs that fill the link or the staging memory."""
    TRANSFER = "transfer"
    """The KV is being transferred from the prefill instance to the decode instance."""
    DECODE = "decode"
    """The decode instance schedules the request, copies the KV in and responds."""


# A stage of the time to first token, and the time at which that stage ends.
_Boundary = tuple[TtftStage, float]
_PAUSES = ("failover", "move")
_NO_SECONDS = dict.fromkeys(TtftStage, 0.0)


def split_ttft(
    timeline: Timeline, arrived: float, first_token_at: float, pair: Pair, report: HandoffReport | None
) -> dict[TtftStage, float]:
    """Return how many seconds of a request's time to first token each stage took.

    ``pair`` has the instances of the request's last attempt, and ``report`` describes that attempt's KV transfer.
    """
    spans = [span for span in timeline.spans if span.start <= first_token_at]
    if any(span.name in _PAUSES and span.end > first_token_at for span in timeline.spans):
        report = None  # The request changed instances after its first token, so its last KV transfer is not part of the TTFT.
    seconds = _NO_SECONDS.copy()
    position = arrived
    for stage, boundary in _list_boundaries(timeline, spans, first_token_at, pair, report):
        end = min(boundary, first_token_at)
        if end > position:
            seconds[stage] += end - position
            position = end
    return seconds


def measure_prefill(timeline: Timeline, first_token_at: float | None, pair: Pair, report: HandoffReport | None) -> float | None:
    """Return the seconds of the prefill stage of a request with one attempt, or None if the router has not seen its end.

    A request that does not stream has no first token, but its prefill instance responds separately.
    """
    ended_at = first_token_at
    if ended_at is None:
        ended_at = next((span.end for span in timeline.spans if span.name == "prefill"), math.inf)
        if pair.decode.kv_format.engine == VLLM and report:  # Its prefill instance responds before the transfer ends.
            ended_at += report.queue_seconds + report.tail_seconds
    if ended_at == math.inf or not timeline.spans:
        return None
    return split_ttft(timeline, timeline.spans[0].start, ended_at, pair, report)[TtftStage.PREFILL] or None


def _list_boundaries(
    timeline: Timeline, spans: list[Span], first_token_at: float, pair: Pair, report: HandoffReport | None
) -> list[_Boundary]:
    boundaries: list[_Boundary] = []
    # The start and end of each call to an engine, by name ("prefill" or "decode", for example). If the request was retried, only
    # its last attempt counts.
    calls: dict[str, Span] = {}
    waiting = TtftStage.QUEUE
    for span in spans:
        if span.name == "lookup":
            calls.clear()
            if not boundaries:
                boundaries += [(TtftStage.PARSE, span.start), (TtftStage.LOOKUP, span.end)]
        elif span.name not in _PAUSES:
            if not calls:
                boundaries.append((waiting, span.start))
                waiting = TtftStage.RETRY
            calls.setdefault(span.name, span)

    prefill = calls.get("prefill")
    decode_ready = timeline.find_tokenized_at(calls.get("decode"))
    # Without a hand-off, the time to first token has no transfer or decode stage.
    if prefill is None:
        return [*boundaries, (TtftStage.TOKENIZE, decode_ready), (TtftStage.PREFILL, math.inf)]

    prefill_ready = timeline.find_tokenized_at(prefill)
    # A short stream can end before the prefill response has reported its tokenizing time, so use the decode instance's instead.
    if prefill_ready == -math.inf and prefill.end >= first_token_at:
        prefill_ready = decode_ready
    busy = report.transfer_seconds if report else 0.0
    queued = report.queue_seconds if report else 0.0
    tail = queued + report.tail_seconds if report else 0.0
    # SGLang and the reference engine start a prefill only once the decode instance has the request too, so the prefill stage
    # starts when both have tokenized. Their prefill instance responds only after the KV transfer, so subtract ``tail``, the time
    # by which the transfer outlasted the computation.
    if pair.decode.kv_format.engine != VLLM:
        prefill_ready = max(prefill_ready, decode_ready)
        prefilled = min(prefill.end, first_token_at) - tail
    else:
        prefilled = min(prefill.end, first_token_at - tail)
    # The sidecar reports only durations, so estimate the end of the KV transfer as the later of two times. One is the end of the
    # prefill plus `tail`, the time by which the transfer outlasted it. The other is the earliest possible start, when the decode
    # instance had tokenized the prompt, plus `busy`, the time spent transferring.
    transferred = max(prefilled + tail, decode_ready + queued + busy)
    return [
        *boundaries,
        (TtftStage.TOKENIZE, prefill_ready),
        (TtftStage.PREFILL, prefilled),
        (TtftStage.TOKENIZE, decode_ready),
        (TtftStage.LINK_QUEUE, max(prefilled, decode_ready) + queued),
        (TtftStage.TRANSFER, transferred),
        (TtftStage.DECODE, math.inf),
    ]
