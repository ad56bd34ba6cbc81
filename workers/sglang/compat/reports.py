"""Patches a scheduler to report which weights compute a request's tokens, so that it resumes elsewhere only on equal weights."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec
from sglang.srt.managers.req_types import FINISH_ABORT

from kvferry.common.protocol.trails import REFUSAL_STATUS
from kvferry.workers.engine_check import intercept
from kvferry.workers.resume.computation import describe_difference
from kvferry.workers.sglang.compat.plain import list_prefills
from kvferry.workers.sglang.compat.steps import finish_step, run_before_step
from kvferry.workers.sglang.compat.subscriptions import Subscriber, subscribe
from kvferry.workers.sglang.request.tracker import TRAIL_KEY, get_tracker


def install(scheduler: Any, get_weights: Callable[[], str]) -> None:
    """Patch ``scheduler`` to tell the API server which model weights produced each resumable request's tokens.

    ``get_weights`` returns an identifier of the current weights, or an empty string if their version is unknown.
    """
    # Patch the class of SGLang's output streamer, because __slots__ prevents replacing methods on the instance.
    streamer = type(scheduler.output_streamer)
    streamer.has_additional_customized_info = True
    intercept(streamer, "build_additional_customized_info", _add_reports)
    intercept(streamer, "stream_output", _hold_earlier_output)
    run_before_step(scheduler, Subscriber.FAILOVER, partial(_check_step, scheduler, get_weights))


def follow_prefills(scheduler: Any, get_weights: Callable[[], str]) -> None:
    """Also record the weights behind each prefill of a plain scheduler, which computes its requests' KV itself."""

    def run(original: Callable[..., Any], /, batch: Any, *args: Any, **kwargs: Any) -> Any:
        for request in list_prefills(batch):
            _check_prefill(request, get_weights())
        return original(batch, *args, **kwargs)

    subscribe(scheduler, "run_batch", Subscriber.FAILOVER, run)


def _check_prefill(request: Any, weights: str) -> None:
    if (tracker := get_tracker(request)) is None or tracker.report.difference:
        return
    if request.extend_batch_idx == 1:  # This is its first chunk, also after a retraction.
        tracker.note_kv(weights, is_moved=False)
    if not tracker.check_step(weights):
        request.request_discard(FINISH_ABORT(describe_difference(tracker.report.difference), REFUSAL_STATUS))


def _check_step(scheduler: Any, get_weights: Callable[[], str], batch: Any) -> None:
    weights = get_weights()
    for request in batch.reqs:
        if (tracker := get_tracker(request)) is None:
            continue
        if tracker.is_changed_by(weights):
            # The weights have changed. Finish the step in flight first, so that its token is attributed to the previous weights.
            finish_step(scheduler)
        if not tracker.check_step(weights):
            request.request_finish(FINISH_ABORT(describe_difference(tracker.report.difference), REFUSAL_STATUS))


def _hold_earlier_output(stream: Callable[..., None], streamer: Any, /, reqs: list[Any], *args: Any, **kwargs: Any) -> None:
    """Keep the scheduler from streaming a resumed request's restored output until it has generated a new token here.

    As soon as the router sees any output from this instance, it ends the request on the previous one. That must not happen before
    this instance has proved that it can continue the request.
    """
    stream(streamer, [each for each in reqs if not _awaits_token(each)], *args, **kwargs)


def _awaits_token(request: Any) -> bool:
    tracker = get_tracker(request)
    return tracker is not None and len(request.output_ids) == tracker.num_earlier_tokens and not request.finished()


def _add_reports(build: Callable[..., dict[str, Any]], streamer: Any, /, reqs: list[Any]) -> dict[str, Any]:
    info = build(streamer, reqs)
    for row, request in enumerate(reqs):
        tracker = get_tracker(request)
        if tracker is None or (report := tracker.take_report()) is None:
            continue
        request.stream = tracker.is_stream
        if TRAIL_KEY not in info:
            info[TRAIL_KEY] = [[] for _ in reqs]
        info[TRAIL_KEY][row].append(msgspec.json.encode(report).decode())
    return info
