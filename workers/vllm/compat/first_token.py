"""Patches vLLM's sampler, scheduler and model runner, so that a decode instance can use the prefill instance's first token."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache
from importlib.metadata import entry_points
from typing import Any

import msgspec

from kvferry.workers.engine_check import intercept
from kvferry.workers.features.declarations import FeatureUnavailableError
from kvferry.workers.vllm.compat.types import Request, VllmConfig

OnSampled = Callable[[Mapping[str, int]], None]


def find_obstacle(engine: VllmConfig) -> str | None:
    """Return why this engine must sample each first token itself, or None if a prefill instance's token ID is enough."""
    model = engine.model_config
    if model.runner_type != "generate" or model.is_encoder_decoder or getattr(model, "is_diffusion", False):
        return "the model does not generate token by token from a prompt"
    for holder in (model, getattr(engine, "aux_output_config", None)):
        if any(getattr(holder, name, False) for name in ("enable_return_routed_experts", "return_sampling_mask")):
            return "the engine returns routed experts or sampling masks with each token"
    if model.logits_processors or _has_processor_plugins():
        return "a custom logits processor may keep state from the first token"
    if getattr(engine, "watermark_config", None) is not None:
        return "the engine watermarks its output"
    return None


@cache
def _has_processor_plugins() -> bool:
    return bool(entry_points(group="vllm.logits_processors"))


# --- the sampler's settings -----------------------------------------------------------------------------------------------


def read_params(request: Request) -> dict[str, Any]:
    """Return all fields of a request's ``SamplingParams``, as the API server has resolved them."""
    return msgspec.structs.asdict(request.sampling_params)


def describe_sampler(engine: VllmConfig, request: Request) -> list[object]:
    """Return the settings outside ``SamplingParams`` that affect how a request's first token is sampled.

    They must match for a decode instance to use the first token that the prefill instance sampled.
    """
    from vllm import __version__

    traits: list[object] = [__version__, sorted(getattr(engine.model_config, "masked_token_ids", None) or ())]
    # With structured output, the prefill and decode instances must also agree on whether the model's reasoning has ended, because
    # that decides whether the grammar constrains the first token.
    if (structured := request.structured_output_request) is not None:
        traits += [engine.structured_outputs_config, structured.reasoning_ended, structured.reasoning_parser_kwargs]
    if getattr(request.sampling_params, "thinking_token_budget", None) is not None:
        reasoning = getattr(engine, "reasoning_config", None)
        traits += [getattr(reasoning, f"reasoning_{end}_token_ids", None) for end in ("start", "end")]
    return traits


# --- the scheduler --------------------------------------------------------------------------------------------------------


def emit_token(scheduler: Any, outputs: dict[int, Any], req_id: str, token: int, params: dict[str, Any]) -> None:
    """Do what ``update_from_output`` does with a sampled token, for a request whose whole prompt has just been loaded.

    The request's output is added to a step's ``outputs``, with ``params`` as its ``kv_transfer_params``.
    """
    from vllm.v1.engine import EngineCoreEventType, EngineCoreOutput, EngineCoreOutputs

    request = scheduler.requests[req_id]
    request.append_output_token_ids(token)
    if (status := _find_final_status(scheduler, request, token)) is not None:
        # Add the loaded blocks to the prefix cache here. vLLM does so when a request starts to run, but this request has ended
        # with its first token.
        scheduler.kv_cache_manager.cache_blocks(request, request.num_computed_tokens)
        scheduler.finish_requests(req_id, status)
    of_client = outputs.setdefault(request.client_index, EngineCoreOutputs())
    if request.events:  # Record a SCHEDULED event, because vLLM's metrics assume that one precedes the first token.
        request.record_event(EngineCoreEventType.SCHEDULED, of_client.timestamp)
    output = EngineCoreOutput(
        req_id,
        [token],
        finish_reason=request.get_finished_reason(),
        stop_reason=request.stop_reason,
        events=request.take_events(),
        prefill_stats=request.take_prefill_stats(),
        kv_transfer_params=params or None,
        trace_headers=request.trace_headers,
    )
    of_client.outputs.append(output)


def _find_final_status(scheduler: Any, request: Request, token: int) -> Any:
    """Advance a request's grammar by its new token. Return the request's final status if the token ends it, or else None."""
    from vllm.v1.core.sched.utils import check_stop

    waiting = request.status
    if not scheduler.structured_output_manager.accept_tokens(request, [token]):
        return type(waiting).FINISHED_ERROR
    final = request.status if check_stop(request, scheduler.max_model_len) else None
    # vLLM's check_stop may have marked the request as finished. Undo that, because the caller ends the request with
    # ``finish_requests``, which would skip one that is already marked.
    request.status = waiting
    return final


# --- the model runner -----------------------------------------------------------------------------------------------------


def has_legacy_runner(engine: VllmConfig) -> bool:
    return not getattr(engine, "use_v2_model_runner", True)


def check_runner(engine: VllmConfig, runner: Any) -> None:
    """Raise FeatureUnavailableError unless the model runner, whose class depends on the platform, can be patched."""
    has_batch = hasattr(getattr(runner, "input_batch", None), "add_request")
    if not hasattr(runner, "sample_tokens") or (has_legacy_runner(engine) and not has_batch):
        raise FeatureUnavailableError("the model runner lacks sample_tokens or input_batch.add_request")


def watch_sampling(runner: Any, take_callback: Callable[[], OnSampled | None]) -> None:
    """Patch the model runner to report sampled tokens.

    ``take_callback`` is called when a step samples. The callback that it returns gets each request's token once that is in host
    memory, which with asynchronous scheduling happens on another thread. This adds no wait for the device.
    """

    def sample(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        output = original(*args, **kwargs)
        if (on_sampled := take_callback()) is not None:
            if hasattr(output, "get_output") and hasattr(output, "__dict__"):
                _watch_output(output, on_sampled)
            else:
                on_sampled(_read_tokens(output))
        return output

    intercept(runner, "sample_tokens", sample)


def _watch_output(pending: Any, on_sampled: OnSampled) -> None:
    def get_output() -> Any:
        # Break the reference cycle, which would keep the step's device tensors alive until a garbage collection.
        del pending.get_output
        output = None
        try:
            output = pending.get_output()
        finally:
            on_sampled(_read_tokens(output))
        return output

    pending.get_output = get_output


def _read_tokens(output: Any) -> dict[str, int]:
    rows = zip(getattr(output, "req_ids", ()), getattr(output, "sampled_token_ids", None) or (), strict=False)
    nans = getattr(output, "num_nans_in_logits", None) or {}
    return {req_id: int(tokens[0]) for req_id, tokens in rows if len(tokens) and not nans.get(req_id)}


class LegacyBatch:
    """Patches vLLM's V1 model runner so that a decode request starts with the token that its prefill instance sampled.

    Without the patch, that runner assumes that a new request has no output tokens.
    """

    def __init__(self, runner: Any) -> None:
        self._runner = runner
        self._batch: Any = None
        self._tokens: dict[str, int] = {}

    def expect(self, tokens: Mapping[str, int]) -> None:
        """Record the first tokens that prefill instances have sampled, by request ID, for the V1 model runner's next batch.

        Each token becomes its request's output when the runner adds that request to the batch.
        """
        import torch

        self._tokens = dict(tokens)
        if self._batch is self._runner.input_batch:
            return
        self._batch = self._runner.input_batch
        intercept(self._batch, "add_request", self._add_request)
        # Reseed the sampler. All instances start with the same seed, and the V1 runner's sampling noise does not depend on the
        # position. A fresh decode instance would otherwise sample the second token with the noise that the prefill instance used
        # for the first.
        torch.manual_seed(torch.initial_seed() ^ 0x5EED0000)

    def _add_request(self, original: Callable[..., Any], /, request: Any, *args: Any, **kwargs: Any) -> Any:
        if (token := self._tokens.pop(request.req_id, None)) is not None:
            request.output_token_ids.append(token)
        return original(request, *args, **kwargs)
