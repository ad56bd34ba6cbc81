"""Patches SGLang's schedulers to give a resumed request its earlier output.

The decode instance then treats it like a request that a pause has retracted. The prefill instance gets the output, except for its
last token, as part of the prompt, and the token that it samples is discarded. A plain server treats it like a request that it has
retracted itself: it prefills the prompt and the output, and samples the next token.
"""

from __future__ import annotations

import copy
from array import array
from collections.abc import Callable
from functools import cache, partial
from itertools import zip_longest
from typing import Any

import msgspec
from sglang.srt.disaggregation.decode import DecodePreallocQueue
from sglang.srt.disaggregation.utils import is_unadmitted_reject
from sglang.srt.managers.mm_utils import extend_mrope_positions_for_retracted_request
from sglang.srt.managers.scheduler import Scheduler

from kvferry.common.protocol.trails import Computation, Difference, Output
from kvferry.workers.resume.computation import describe_difference
from kvferry.workers.sglang.compat import admission
from kvferry.workers.sglang.compat.plain import is_plain
from kvferry.workers.sglang.compat.subscriptions import Subscriber, subscribe
from kvferry.workers.sglang.constants import EARLIER_OUTPUT, MOVE
from kvferry.workers.sglang.request.tracker import TRAIL_KEY, ComputationTracker


@cache
def install(get_weights: Callable[[], str] = lambda: "") -> None:
    """Patch SGLang's schedulers to continue requests that began on another instance.

    ``get_weights`` returns an identifier of the current model weights, or an empty string if their version is unknown.
    """
    subscribe(Scheduler, "_add_request_to_queue", Subscriber.FAILOVER, partial(_add_request, get_weights))
    subscribe(DecodePreallocQueue, "_create_receiver_and_enqueue", Subscriber.FAILOVER, _receive_output_kv)


def _add_request(
    get_weights: Callable[[], str], enqueue: Callable[..., Any], scheduler: Any, /, req: Any, *args: Any, **kwargs: Any
) -> Any:
    """Start tracking a resumable request when SGLang queues it, which happens once its grammar is compiled."""
    if TRAIL_KEY in (req.sampling_params.custom_params or ()) and not is_unadmitted_reject(req):
        _track(scheduler, req, get_weights())
        if req.output_ids and is_plain(scheduler) and _finish_if_complete(scheduler, req, get_weights()):
            return None
    return enqueue(scheduler, req, *args, **kwargs)


def _finish_if_complete(scheduler: Any, req: Any, weights: str) -> bool:
    """End a request whose earlier output already has its last token, and return whether it has. A prefill would add another."""
    req.update_finish_state()
    if not req.finished():
        return False
    tracker: ComputationTracker = req.kvferry_tracker
    tracker.note_kv(weights, is_moved=False)
    scheduler.request_retirer.release(req, checkpoint=False)
    scheduler.output_streamer.stream_output([req], req.return_logprob)
    return True


def _track(scheduler: Any, req: Any, weights: str) -> None:
    params = dict(req.sampling_params.custom_params)
    earlier = msgspec.json.decode(params.pop(TRAIL_KEY), type=Computation | None)
    encoded = params.pop(EARLIER_OUTPUT, None)
    is_move = params.pop(MOVE, None) is not None
    # Copy the sampling parameters before removing kvferry's entries, because SGLang passes the original on to the next pipeline
    # stage.
    req.sampling_params = copy.copy(req.sampling_params)
    req.sampling_params.custom_params = params or None
    adapter = req.kvferry_adapter.digest if req.kvferry_adapter else req.lora_id or ""
    tracker = ComputationTracker(earlier, adapter, req.sampling_params.max_new_tokens, is_stream=req.stream)
    req.kvferry_tracker = tracker
    is_prefill = scheduler.disaggregation_mode.value == "prefill"
    if tracker.check_arrival(weights, is_prefill=is_prefill) and encoded:
        output = msgspec.json.decode(encoded, type=Output)
        if is_move and not admission.admit(scheduler, req.rid, len(req.origin_input_ids) + len(output.tokens)):
            tracker.refuse(Difference.ROOM)
        else:
            tracker.refuse(_restore_output(scheduler, req, output, is_prefill=is_prefill))
    if tracker.report.difference:
        req.set_finish_with_abort(describe_difference(tracker.report.difference))
    elif req.output_ids:
        tracker.num_earlier_tokens = len(req.output_ids)
        # Force streaming until the resumed request's first new token, because the router waits for that token before it ends the
        # request on the previous instance.
        req.stream = True


def _restore_output(scheduler: Any, req: Any, output: Output, *, is_prefill: bool) -> str | None:
    """Give a resumed request the output from its previous instance. Return None, or the reason why it cannot continue here."""
    if not 0 <= min(output.tokens) <= max(output.tokens) < scheduler.model_config.vocab_size:
        return "tokenizer"
    if len(req.origin_input_ids) + len(output.tokens) > scheduler.max_req_len:
        return Difference.CONTEXT_LENGTH
    if is_prefill:
        _extend_prompt(req, output.tokens[:-1])
        return None
    try:
        _advance_grammar(req.grammar, output.tokens)
    except ValueError:
        return "grammar"
    _commit_tokens(scheduler.batch_result_processor, req, output)
    if is_plain(scheduler):
        req.is_retracted = True
        _skip_prompt_logprobs(req)
    return None


def _receive_output_kv(create: Callable[..., Any], queue: Any, /, req: Any, is_rebootstrap: bool = False) -> Any:
    decode_request = create(queue, req, is_rebootstrap=is_rebootstrap or bool(req.output_ids))
    decode_request.kv_receiver.needs_recompute = is_rebootstrap
    return decode_request


def _extend_prompt(req: Any, tokens: list[int]) -> None:
    req.origin_input_ids = req.origin_input_ids + array("q", tokens)
    _skip_prompt_logprobs(req)
    if (media := req.multimodal_inputs) is not None and media.mrope_positions is not None:
        media.mrope_positions = extend_mrope_positions_for_retracted_request(media.mrope_positions, len(tokens))


def _skip_prompt_logprobs(req: Any) -> None:
    """Keep a prefill from computing log probabilities that the client has already received."""
    if req.logprob_start_len >= 0:
        req.logprob_start_len = len(req.origin_input_ids) + len(req.output_ids)


def _advance_grammar(grammar: Any, tokens: list[int]) -> None:
    """Advance a request's grammar over its earlier output. Raises ValueError if the grammar rejects the tokens."""
    if grammar is not None:
        for token in tokens:
            grammar.accept_token(token)
        # Keep SGLang from feeding the last restored token to the grammar a second time, as it would for some grammars.
        grammar.current_token = tokens[-1]


def _commit_tokens(processor: Any, req: Any, output: Output) -> None:
    for token, candidates in zip_longest(output.tokens, (output.logprobs or [])[: len(output.tokens)]):
        (_, logprob, *_), *top = candidates or [(token, 0.0)]
        ids = [each[0] for each in top]
        values = [each[1] for each in top]
        processor.commit_handoff_token(
            req, token, logprob_token_id=token, logprob=logprob, top_logprobs_val=values, top_logprobs_idx=ids
        )
