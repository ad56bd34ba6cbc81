"""Accesses the internals of vLLM's scheduler to move and resume requests, which the connector API does not allow."""

from __future__ import annotations

import inspect
import math
import time
from collections.abc import Iterator
from typing import Any

from kvferry.workers.vllm.compat.types import Request


def is_queued(request: Request) -> bool:
    """Return whether a request has no KV yet, and waits only for its turn."""
    return request.status.name == "WAITING" and not request.num_computed_tokens


def is_running(request: Request) -> bool:
    return bool(request.status.name == "RUNNING")


def list_worker_reports(runner_output: Any) -> Iterator[Any]:
    """Yield each KV connector's worker metadata from a ``ModelRunnerOutput``, including those nested in a MultiConnector."""
    connector_output = runner_output.kv_connector_output
    pending = [connector_output.kv_connector_worker_meta] if connector_output else []
    while pending:
        report = pending.pop()
        if isinstance(children := getattr(report, "metadata", None), tuple):
            pending += children
        elif report is not None:
            yield report


def abort_request(scheduler: Any, req_id: str) -> int:
    """End an unfinished request without any output, and return the index of its API server."""
    request = scheduler.requests[req_id]
    scheduler.finish_requests(req_id, type(request.status).FINISHED_ABORTED)
    return int(request.client_index)


def add_abort_output(outputs: dict[int, Any], client_index: int, req_id: str, params: dict[str, Any]) -> None:
    """Add the last output of an aborted request, with ``params`` as its ``kv_transfer_params``, to the outputs of a step."""
    from vllm.v1.engine import EngineCoreOutput, EngineCoreOutputs, FinishReason

    output = EngineCoreOutput(req_id, [], finish_reason=FinishReason.ABORT, kv_transfer_params=params)
    outputs.setdefault(client_index, EngineCoreOutputs()).outputs.append(output)


class Queues:
    """The running and waiting requests of a ``Scheduler``."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler

    @property
    def max_batch_size(self) -> int:
        return int(getattr(self._scheduler, "max_num_active_reqs", self._scheduler.max_num_running_reqs))

    @property
    def is_batch_full(self) -> bool:
        return len(self._scheduler.running) >= self.max_batch_size

    @property
    def has_loaded_requests(self) -> bool:
        """Whether any waiting request is loading or has loaded external KV. vLLM schedules such requests first."""
        return bool(getattr(self._scheduler, "kv_holding_waiting", None))

    def count_free_blocks(self) -> int:
        return int(self._scheduler.kv_cache_manager.block_pool.get_num_free_blocks())

    def count_missing_blocks(self, request: Request) -> int:
        """Return how many more KV blocks a request needs for its current tokens, assuming no prefix cache hit."""
        return int(self._scheduler._request_remaining_blocks(request))

    def list_unfinished(self) -> list[Request]:
        return [each for each in self._scheduler.requests.values() if not each.is_finished()]

    def list_started(self) -> list[Request]:
        return [each for each in self._scheduler.requests.values() if each.num_output_tokens and not each.is_finished()]

    def remove(self, requests: list[Request]) -> None:
        for name in ("waiting", "skipped_waiting", "kv_holding_waiting", "async_kv_waiting"):
            if queue := getattr(self._scheduler, name, None):
                queue.remove_requests(requests)

    def put_first(self, request: Request, leader: Request) -> None:
        """Queue ``request`` to run next. It is a helper request that sends the KV of ``leader``, which is migrating away.

        ``request`` must not be queued already. It goes to the head of vLLM's waiting queue, or just ahead of ``leader`` under
        priority scheduling.

        It overtakes waiting requests that already hold KV blocks only if ``leader`` is running, because it can then share the
        blocks of ``leader``. Otherwise it could deadlock: it might need their blocks, while they are stuck behind it in the
        queue.
        """
        request.priority = leader.priority
        request.arrival_time = math.nextafter(leader.arrival_time, -math.inf)
        if self.has_loaded_requests and is_running(leader):
            self._scheduler.kv_holding_waiting.prepend_request(request)
        else:
            self._scheduler.waiting.prepend_request(request)

    def preempt(self, request: Request) -> None:
        """Preempt a running request between two steps, as vLLM does when it resets its prefix cache."""
        self._scheduler.running.remove(request)
        self._scheduler._preempt_request(request, time.monotonic(), drop_stale_output=True)

    def cache_tail(self, request: Request) -> None:
        """Put a running request's latest recurrent state and sliding window into the prefix cache.

        A hand-off of the running request needs them there. By default, vLLM caches the state only when the request ends, and a
        window only at the end of the prompt.
        """
        if not is_running(request):
            return
        coordinator = getattr(self._scheduler.kv_cache_manager, "coordinator", None)
        for manager in getattr(coordinator, "single_type_managers", ()):
            if type(manager).__name__ == "SlidingWindowManager":
                _cache_window(manager, request)
            elif hasattr(manager, "cache_blocks_on_free"):
                manager.cache_blocks_on_free(request)


def _cache_window(manager: Any, request: Request) -> None:
    """Add the full blocks of a request's output that are still in its sliding window to the prefix cache, if vLLM has not."""
    blocks = manager.req_to_blocks[request.request_id]
    start = request.num_prompt_tokens // manager.block_size
    num_written = (request.num_tokens - 1) // manager.block_size
    end = min(manager.num_cached_block.get(request.request_id, 0), num_written)
    mask = [not block.is_null and block.block_hash is None for block in blocks[start:end]]
    if not any(mask) or request.num_computed_tokens - request.num_in_flight_tokens < end * manager.block_size:
        return
    cache = manager.block_pool.cache_full_blocks
    options = {"materialized": True} if "materialized" in inspect.signature(cache).parameters else {}
    cache(request, blocks, start, end, manager.block_size, manager.kv_cache_group_id, block_mask=mask, **options)
