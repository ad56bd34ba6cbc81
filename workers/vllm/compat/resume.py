"""Accesses the internals of vLLM's requests and API server to resume a stream, for which vLLM has no API."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable, Sequence
from traceback import walk_stack
from typing import Any

from kvferry.common.protocol.trails import MIN_LOGPROB, REFUSAL_KEY, Logprobs, Output
from kvferry.workers.vllm.compat.requests import rehash_blocks
from kvferry.workers.vllm.compat.types import Request, VllmConfig

MESSAGES_LOGGERS = ("vllm.entrypoints.anthropic.serving", "vllm.entrypoints.anthropic.api_router")


# --- the scheduler --------------------------------------------------------------------------------------------------------


def restore_outputs(request: Request, tokens: list[int]) -> None:
    request.append_output_token_ids(tokens)
    # Clear the request's prefill_stats, as vLLM does once a request has output. vLLM asserts that they count only prompt tokens,
    # which would not hold for a request that starts with restored output tokens.
    request.prefill_stats = None


def can_extend_prompt(engine: VllmConfig, request: Request) -> bool:
    """Return whether output tokens get the same KV when they are appended to the prompt.

    They do not in a model with ``rswa_window``, which attends to the whole prompt but only to a sliding window of the output.
    """
    return request.prompt_embeds is None and not getattr(engine.model_config, "rswa_window", None)


def extend_prompt(request: Request, tokens: list[int]) -> None:
    request._all_token_ids.extend(tokens)
    request.prompt_token_ids = request._all_token_ids[:]
    request.num_prompt_tokens += len(tokens)
    rehash_blocks(request)


def advance_grammar(manager: Any, request: Request) -> bool:
    """Advance a request's grammar over its output. If the grammar rejects it, have vLLM fail the request and return False."""
    if manager.accept_tokens(request, list(request.output_token_ids)):
        return True
    request.structured_output_request.grammar = ValueError("the grammar refuses the earlier output")
    request.status = type(request.status).WAITING_FOR_STRUCTURED_OUTPUT_GRAMMAR
    return False


# --- the API server -------------------------------------------------------------------------------------------------------


def is_streamed(params: Any) -> bool:
    """Return whether a request with these ``SamplingParams`` streams, so that each result has only the new tokens."""
    return bool(params.output_kind.name == "DELTA")


def set_transfer_params(request: Any, edit: Callable[[dict[str, Any]], object], *, has_prompt_logprobs: bool = False) -> None:
    """Apply ``edit`` to the ``kv_transfer_params`` of an ``EngineCoreRequest``.

    Its ``SamplingParams`` are copied first, because the child requests of a request with ``n`` above 1 may share them.
    """
    params = request.sampling_params = copy.copy(request.sampling_params)
    params.extra_args = extra_args = dict(params.extra_args or {})
    extra_args["kv_transfer_params"] = transfer = dict(extra_args.get("kv_transfer_params") or {})
    edit(transfer)
    if has_prompt_logprobs:
        params.prompt_logprobs = None


def add_extra_args(request: Any, values: dict[str, Any]) -> None:
    """Add ``values`` to the ``sampling_params.extra_args`` of an ``EngineCoreRequest``.

    The ``SamplingParams`` are copied first, because the parallel samples of one prompt (``n > 1``) may share them.
    """
    params = request.sampling_params = copy.copy(request.sampling_params)
    params.extra_args = (params.extra_args or {}) | values


def find_api_request() -> Any:
    """Find the parsed HTTP request on the call stack, or return None. vLLM does not pass it to its engine client."""
    candidates = (frame.f_locals.get("request") for frame, _ in walk_stack(inspect.currentframe()))
    return next((each for each in candidates if hasattr(each, "model_fields_set")), None)


def build_discarded(request: Any, *, owns_handoff: bool) -> Any:
    """Return the request to send to the engine in place of one that will not run, or None if the engine needs none.

    The API server sends each image to the engine only once, and has already recorded this request's images as sent. The
    substitute delivers them to the engine's cache and is aborted at once. The abort also frees any KV that a prefill instance
    keeps for the request.
    """
    from vllm import SamplingParams

    params = (request.sampling_params.extra_args or {}).get("kv_transfer_params") if owns_handoff else None
    has_handoff = isinstance(params, dict) and params.get("do_remote_prefill")
    if not request.mm_features and not has_handoff:
        return None
    discarded = copy.copy(request)
    discarded.request_id = f"discarded-{request.request_id}"
    discarded.sampling_params = SamplingParams(max_tokens=1, extra_args={"kv_transfer_params": params} if has_handoff else None)
    discarded.abort_immediately = True
    return discarded


def forget_media(client: Any, prompt: Any) -> None:
    """Remove a ``prompt``'s media from the API server's record of what it has already sent to the engine core.

    Call this if the prompt was preprocessed but never submitted. A later request with the same media would otherwise omit their
    data, which the engine core has never received.
    """
    if not isinstance(prompt, dict) or not prompt.get("mm_hashes"):
        return
    hashes = [each for of_modality in prompt["mm_hashes"].values() for each in of_modality]
    if hasattr(client.renderer, "queue_mm_cache_invalidations"):
        client.renderer.queue_mm_cache_invalidations(hashes)


def build_refusal(difference: str) -> Exception:
    """Return the error that ends a request which cannot resume on this instance because of the mismatch ``difference``.

    It is a ``GenerationError``, for which vLLM logs no traceback except in its Anthropic Messages API.
    """
    from vllm.exceptions import GenerationError

    error: Exception = GenerationError(f"the response cannot continue on this instance, which differs in: {difference}")
    vars(error)[REFUSAL_KEY] = difference
    return error


def find_refusal(error: Exception) -> str | None:
    """Return the reason in an error that refuses to resume a request, or None for any other error.

    The error's cause is checked too, because older vLLM releases wrap the error.
    """
    return getattr(error, REFUSAL_KEY, None) or getattr(error.__cause__, REFUSAL_KEY, None)


def replay(processor: Any, state: Any, output: Output) -> Any:
    """Feed an output from before a failover to vLLM's ``RequestState`` as if it were new, and return the result, if any."""
    from vllm.v1.engine import EngineCoreOutput, FinishReason

    logprobs = state.logprobs_processor
    for position in output.logprobs or ():
        logprobs.logprobs.append(_build_logprobs(position))
    if output.prompt_logprobs is not None:
        logprobs.prompt_logprobs = [*map(_build_logprobs, output.prompt_logprobs)]
    # If the output ended at a stop string, do not pass its finish reason on. Given the reason "stop", vLLM's detokenizer takes
    # the last token for a stop token and leaves its text out. Without a reason, it decodes all tokens, finds the stop string and
    # ends the request itself.
    has_stop_string = output.finish_reason == "stop" and isinstance(output.stop_reason, str)
    finish_reason = FinishReason[output.finish_reason.upper()] if output.finish_reason and not has_stop_string else None
    produced = EngineCoreOutput(state.request_id, [*output.tokens], finish_reason=finish_reason, stop_reason=output.stop_reason)
    # Detach the request's output queue, so that vLLM returns each replayed result directly instead of merging them in the queue.
    queue = state.queue
    state.queue = None
    # Turn off tracing during the replay. vLLM builds a trace span from the engine core's timestamps, which output from another
    # instance lacks.
    is_traced = processor.tracing_enabled
    processor.tracing_enabled = False
    stream_interval = state.stream_interval
    # Use a stream interval of 1, so that each replayed output yields one result whatever the original instance's interval was.
    state.stream_interval = 1
    try:
        return next(iter(processor.process_outputs([produced]).request_outputs), None)
    finally:
        state.queue = queue
        state.is_prefilling = True
        processor.tracing_enabled = is_traced
        state.stream_interval = stream_interval
        state.sent_tokens_offset = state.detokenizer.num_output_tokens()


def find_final_output(state: Any) -> Any:
    """Return the ``CompletionOutput`` of a finished sample that does not stream, or None."""
    finished = state.parent_req.output_aggregator if state.parent_req else ()
    return finished[state.request_index] if finished else None


def end_results(state: Any) -> None:
    """End the output stream of vLLM's ``RequestState`` for a resumed request that has nothing left to generate.

    Replaying the previous instance's output has finished all its sequences, so no output of the engine will end the stream.
    """
    from vllm.outputs import STREAM_FINISHED

    state.queue.put(STREAM_FINISHED)


def abort_all(processor: Any) -> None:
    """End the requests that a stopped engine has not reported as aborted. The API server would wait for them forever."""
    processor.abort_requests([*processor.request_states], internal=True)


def read_logprobs(positions: Sequence[Any] | None) -> list[Logprobs] | None:
    if positions is None:
        return None
    return [
        position and [(token, max(MIN_LOGPROB, each.logprob), each.rank, each.decoded_token) for token, each in position.items()]
        for position in positions
    ]


def describe_error(error: Exception) -> tuple[int, str]:
    """Return the HTTP status and the message for an exception of ``generate``.

    For an unknown error the message is only its class name, because its text could quote the request.
    """
    from vllm.exceptions import VLLMClientError
    from vllm.v1.engine.exceptions import EngineDeadError

    status = 400 if isinstance(error, VLLMClientError) else int(getattr(error, "http_status", getattr(error, "status_code", 500)))
    return status, str(error) if status != 500 or isinstance(error, EngineDeadError) else type(error).__name__


def _build_logprobs(position: Logprobs) -> dict[int, Any] | None:
    from vllm.logprobs import Logprob

    return None if position is None else {token: Logprob(*rest) for token, *rest in position}


def find_setting_obstacle(engine: VllmConfig) -> str | None:
    """Return why the engine's model or settings rule out resuming streams in any vLLM release, or None if they do not."""
    model = engine.model_config
    if not getattr(engine, "use_v2_model_runner", True):
        return "the V1 model runner takes no output with a new request"
    if model.is_encoder_decoder or getattr(model, "is_diffusion", False):
        return "the model does not generate token by token from a prompt"
    holders = (model, getattr(engine, "aux_output_config", None))
    if any(getattr(each, name, False) for each in holders for name in ("enable_return_routed_experts", "return_sampling_mask")):
        return "a trail has no routed experts or sampling masks"
    return None
