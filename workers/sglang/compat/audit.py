"""The patches that the KV audit needs in a scheduler."""

from __future__ import annotations

import hashlib
import re
import sys
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Generic, TypeVar

from sglang.srt.managers.scheduler import Scheduler
from sglang.srt.mem_cache import utils
from sglang.srt.runtime_context import get_parallel, get_schedule, get_server_args

from kvferry.common.protocol.withdrawals import SGLANG_LABEL
from kvferry.types import Role
from kvferry.workers.engine_check import intercept
from kvferry.workers.sglang.checks.needs import AUDITED_OPTIONS
from kvferry.workers.sglang.compat.plain import list_completed_prompts
from kvferry.workers.sglang.compat.subscriptions import Subscriber, subscribe

T = TypeVar("T")

_TAG = int.from_bytes(b"KvAu")
_MAX_GATHERS = 64
_HIDING_LABEL = "kvferry-audit-"
_HIDING_KEY = re.compile(_HIDING_LABEL + f"[0-9a-f]{{32}}({SGLANG_LABEL}[0-9a-f]+)?")


def observe_prompts(
    scheduler: Any,
    role: Role,
    on_queued: Callable[[Any], None],
    on_complete: Callable[[Iterable[Any]], None],
    on_computed: Callable[[Iterable[Any]], None] = lambda _: None,
) -> None:
    """Call ``on_queued`` before a request is queued, and ``on_complete`` with requests whose prompt KV may now be complete.

    A plain scheduler sends the first token, and may release the request, before that. It first calls ``on_computed``.
    """

    def enqueue(original: Callable[..., Any], owner: Any, /, req: Any, *args: Any, **kwargs: Any) -> Any:
        on_queued(req)
        return original(owner, req, *args, **kwargs)

    def process(original: Callable[..., Any], /, batch: Any, *args: Any, **kwargs: Any) -> Any:
        result = original(batch, *args, **kwargs)
        on_complete(batch.reqs)
        return result

    def process_plain(original: Callable[..., Any], /, batch: Any, *args: Any, **kwargs: Any) -> Any:
        completed = list_completed_prompts(batch)
        on_computed(completed)
        result = original(batch, *args, **kwargs)
        on_complete(completed)
        return result

    def admit(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if (batch := original(*args, **kwargs)) is not None:
            on_complete(batch.reqs)
        return batch

    def seed(original: Callable[..., Any], /, extra_key: str | None, cache_salt: str | None) -> Any:
        hiding = _HIDING_KEY.fullmatch(extra_key or "")
        return original(hiding[1] if hiding else extra_key, cache_salt)

    subscribe(Scheduler, "_add_request_to_queue", Subscriber.AUDITS, enqueue)
    if role is Role.BOTH:
        subscribe(scheduler, "process_batch_result", Subscriber.AUDITS, process_plain)
    elif role.prefills:
        intercept(scheduler, "process_batch_result_disagg_prefill", process)
    else:
        intercept(scheduler, "_get_new_prebuilt_batch", admit)
    intercept(utils, "storage_namespace_seed", seed)


def avoid_overlap(scheduler: Any, is_wanted: Callable[[Any], bool]) -> None:
    """Process the prefill of a request that ``is_wanted`` before the next step starts, which would advance its states."""
    intercept(scheduler, "should_process_last_batch_early", partial(_is_due_early, is_wanted))


def _is_due_early(is_wanted: Callable[[Any], bool], original: Callable[[Any], bool], /, last_batch: Any) -> bool:
    if original(last_batch):
        return True
    return last_batch is not None and any(map(is_wanted, list_completed_prompts(last_batch)))


def hide_from_radix_cache(request: Any, name: str) -> None:
    """Make a request miss the radix cache but keep its usual store keys, so that its KV is loaded from the store.

    The request gets an ``extra_key`` that is derived from ``name``, which must be the same on all ranks.
    """
    if not request.extra_key:
        request.extra_key = _HIDING_LABEL + hashlib.sha256(ascii(name).encode()).hexdigest()[:32]


def lower_priority(request: Any) -> None:
    """Give a request the lowest scheduling priority.

    This does nothing if priority scheduling is off, because SGLang may then refuse a request that has a priority.
    """
    if (schedule := get_schedule()).enable_priority_scheduling:
        request.priority = sys.maxsize if schedule.schedule_low_priority_values_first else -sys.maxsize


class StageGather(Generic[T]):
    """Collects one value from every pipeline stage on the first stage, in two phases.

    A request reaches the later stages only after the first has passed it on, so a blocking gather while the first stage handles
    the request would deadlock. Instead, each stage contributes its value with :meth:`start`, which does not block, and the first
    stage collects them later with :meth:`finish`.
    """

    def __init__(self) -> None:
        self._group = get_parallel().pp_group
        self._num_started = self._num_received = 0
        self._values: dict[int, list[T]] = {}
        # The handles of recent asynchronous sends to the first pipeline stage. Dropping one could free a buffer that is still
        # being sent.
        self._sends: deque[Any] = deque(maxlen=_MAX_GATHERS)

    def start(self, value: T) -> int:
        """Contribute this pipeline stage's ``value`` to a new gather, and return the gather's sequence number.

        All stages must start the same gathers in the same order.
        """
        number = self._num_started
        self._num_started = self._num_started + 1
        if self._group.rank_in_group:
            self._sends.append(self._group.send_object(value, 0, async_send=True, tag=_TAG))
        else:
            self._values[number] = [value]
            # An aborted request never calls finish() to collect its values. So that they do not leak, keep only those of the
            # latest _MAX_GATHERS gathers.
            self._values.pop(number - _MAX_GATHERS, None)
        return number

    def finish(self, number: int) -> list[T]:
        """Complete a gather across the pipeline stages. ``number`` is the ID that :meth:`start` returned for it.

        The first stage gets the values of all stages, and the others get an empty list. Every stage must already have called
        :meth:`start`.
        """
        while number in self._values and self._num_received <= number:
            later = [self._group.recv_object(stage, tag=_TAG) for stage in range(1, self._group.world_size)]
            self._values.get(self._num_received, []).extend(later)
            self._num_received += 1
        return self._values.pop(number, [])


def locate_prompt(scheduler: Any, request: Any, num_tokens: int | None = None) -> tuple[Any, int, Any]:
    """Return the KV slots of a request's prompt, its row in the request pool, and the slot of its recurrent states or 0.

    With ``num_tokens``, the slots are those of that many leading tokens.
    """
    requests = scheduler.req_to_token_pool
    row = int(request.kv.req_pool_idx)
    states = getattr(requests, "req_index_to_mamba_index_mapping", None)
    return requests.req_to_token[row, : num_tokens or len(request.origin_input_ids)], row, 0 if states is None else states[row]


def has_sent_other_pages(scheduler: Any, request: Any) -> bool:
    """Return whether a prefill request's current KV pages may differ from those that it sent to the decode instance.

    If another request has cached the same prefix, SGLang's radix cache switches this request to those pages. With pipeline
    parallelism, that can happen after its own pages were sent. An audit then hashes a separately computed copy, which need not
    equal the received KV bit for bit.
    """
    return request in getattr(scheduler, "disagg_prefill_deferred_frees", ())


def describe_precision(scheduler: Any) -> dict[str, str]:
    """Return the model dtype, KV cache dtype and quantization that are in effect, with any "auto" setting resolved."""
    model = scheduler.model_config
    cache_dtype = getattr(scheduler.token_to_kv_pool_allocator.get_kvcache(), "dtype", None)
    chosen = {"dtype": model.dtype, "kv_cache_dtype": cache_dtype, "quantization": model.quantization}
    return {name: str(value).removeprefix("torch.") for name, value in chosen.items() if value is not None}


def get_chunk_tokens() -> int:
    return max(0, int(get_schedule().chunked_prefill_size or 0))


def describe_settings() -> dict[str, str]:
    """Return the server settings that affect KV, for audit reports. They are safe to share: none is a path, address or secret."""
    args = get_server_args()
    settings = {name: str(value) for name in AUDITED_OPTIONS.split() if (value := getattr(args, name, None)) is not None}
    has_store = "KvferryStorage" in str(getattr(args, "hicache_storage_backend_extra_config", ""))
    return settings | ({"hicache_storage": "kvferry"} if has_store else {})
