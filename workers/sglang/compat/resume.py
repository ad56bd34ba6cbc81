"""Patches SGLang's schedulers to give a resumed request its earlier output.

The decode instance then treats it like a request that a pause has retracted. The prefill instance gets the output, except for its
last token, as part of the prompt, and the token that it samples is discarded.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable
from functools import cache
from itertools import zip_longest
from typing import Any

import msgspec
from sglang.srt.disaggregation.decode import DecodePreallocQueue
from sglang.srt.disaggregation.utils import is_unadmitted_reject
from sglang.srt.managers.mm_utils import extend_mrope_positions_for_retracted_request
from sglang.srt.managers.scheduler import Scheduler

from kvferry.common.protocol.trails import Output
from kvferry.workers.engine_check import intercept
from kvferry.workers.sglang.constants import EARLIER_OUTPUT

__all__ = ["install"]


@cache
def install() -> None:
    intercept(Scheduler, "_add_request_to_queue", _restore_output)
    intercept(DecodePreallocQueue, "_create_receiver_and_enqueue", _receive_output_kv)


def _restore_output(enqueue: Callable[..., Any], scheduler: Any, /, req: Any, *args: Any, **kwargs: Any) -> Any:
    """SGLang queues a request once its grammar is compiled."""
    encoded = (req.sampling_params.custom_params or {}).pop(EARLIER_OUTPUT, None)
    if encoded is not None and not is_unadmitted_reject(req):
        try:
            output = _decode_output(encoded, scheduler.model_config.vocab_size, scheduler.max_req_len - len(req.origin_input_ids))
            if scheduler.disaggregation_mode.value == "prefill":
                _extend_prompt(req, output.tokens[:-1])
            else:
                _advance_grammar(req.grammar, output.tokens)
                _commit_tokens(scheduler.batch_result_processor, req, output)
        except (ValueError, TypeError, msgspec.DecodeError):  # Their messages may quote the output.
            req.set_finish_with_abort("the earlier output does not fit this request's grammar or this instance's limits")
    return enqueue(scheduler, req, *args, **kwargs)


def _receive_output_kv(create: Callable[..., Any], queue: Any, /, req: Any, is_rebootstrap: bool = False) -> Any:
    decode_request = create(queue, req, is_rebootstrap=is_rebootstrap or bool(req.output_ids))
    decode_request.kv_receiver.needs_recompute = is_rebootstrap
    return decode_request


def _decode_output(encoded: str, vocab_size: int, max_tokens: int) -> Output:
    output = msgspec.json.decode(encoded, type=Output)
    if not 0 <= min(output.tokens) <= max(output.tokens) < vocab_size or len(output.tokens) > max_tokens:
        raise ValueError
    return output


def _extend_prompt(req: Any, tokens: list[int]) -> None:
    req.origin_input_ids = req.origin_input_ids + array("q", tokens)
    if req.logprob_start_len >= 0:  # The client has the prompt's log probabilities.
        req.logprob_start_len = len(req.origin_input_ids)
    if (media := req.multimodal_inputs) is not None and media.mrope_positions is not None:
        media.mrope_positions = extend_mrope_positions_for_retracted_request(media.mrope_positions, len(tokens))


def _advance_grammar(grammar: Any, tokens: list[int]) -> None:
    """Raises ValueError if the grammar refuses the tokens."""
    if grammar is not None:
        for token in tokens:
            grammar.accept_token(token)
        grammar.current_token = tokens[-1]  # Otherwise SGLang would give some grammars that token again.


def _commit_tokens(processor: Any, req: Any, output: Output) -> None:
    for token, candidates in zip_longest(output.tokens, output.logprobs or ()):
        (_, logprob, *_), *top = candidates or [(token, 0.0)]
        ids, values = [each[0] for each in top], [each[1] for each in top]
        processor.commit_handoff_token(
            req, token, logprob_token_id=token, logprob=logprob, top_logprobs_val=values, top_logprobs_idx=ids
        )
