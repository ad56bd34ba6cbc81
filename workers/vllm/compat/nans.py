"""Makes vLLM's model runners report which requests have computed NaN, and its scheduler compute such a request again.

The report uses the field of vLLM's own count, which reaches the host with the step's tokens and so adds no wait for the device.
That count reads all logits, and attributes them to the wrong requests in a step with draft tokens.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import torch

from kvferry.workers.engine_check import intercept
from kvferry.workers.features.declarations import FeatureUnavailableError
from kvferry.workers.vllm.compat.types import Request


def report_nans(runner: Any) -> None:
    """Patch a model runner of either generation to fill ``num_nans_in_logits`` in every step."""

    def sample(original: Callable[..., Any], /, hidden_states: torch.Tensor, input_batch: Any, *args: Any, **kwargs: Any) -> Any:
        result = original(hidden_states, input_batch, *args, **kwargs)
        result[0].num_nans = _flag_requests(hidden_states, input_batch.query_start_loc, input_batch.num_reqs)
        return result

    def keep_books(original: Callable[..., Any], /, step: Any, sampled: Any, logits: Any, hidden_states: Any, *args: Any) -> Any:
        _, _, *others = original(step, sampled, logits, hidden_states, *args)
        batch = runner.input_batch
        flags = _flag_requests(hidden_states, runner.query_start_loc.gpu, batch.num_reqs)
        if runner.use_async_scheduling:
            return {}, flags, *others
        return dict(zip(batch.req_ids, flags.tolist(), strict=False)), None, *others  # The runner has waited for the tokens.

    if hasattr(runner, "_bookkeeping_sync"):
        intercept(runner, "_bookkeeping_sync", keep_books)
    elif hasattr(runner, "sample"):
        intercept(runner, "sample", sample)
    else:
        raise FeatureUnavailableError("the model runner has neither sample nor _bookkeeping_sync")


def _flag_requests(hidden_states: torch.Tensor, query_starts: torch.Tensor, num_requests: int) -> torch.Tensor:
    """Return 1 for each request whose last token has a NaN, which attends to all others. That includes unfinished prefills."""
    last_rows = (query_starts[1 : num_requests + 1] - 1).clamp_(0, len(hidden_states) - 1)
    return hidden_states.index_select(0, last_rows).flatten(1).isnan().any(1).int()


def count_settled_tokens(request: Request) -> int:
    """Return how many tokens had their KV before the steps whose output vLLM has yet to process."""
    return int(request.num_computed_tokens - request.num_in_flight_tokens)


def restart_request(scheduler: Any, request: Request) -> None:
    """Preempt a running request, and drop the output of its steps in flight. Call it before vLLM processes that output."""
    scheduler.running.remove(request)
    scheduler._preempt_request(request, time.monotonic(), drop_stale_output=True)
    # The V1 runner must get all of the request's tokens again, even if the next step resumes it.
    getattr(scheduler, "prev_step_scheduled_req_ids", set()).discard(request.request_id)
