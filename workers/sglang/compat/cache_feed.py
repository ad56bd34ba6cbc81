"""Carries changes of each data-parallel rank's radix cache from its scheduler to the API servers, which stream them to routers.

The scheduler records the changes in a log (:class:`FeedLog`), and an API server subscribes to it with a message called an
*order*. SGLang has no message type for plugins, so orders and updates are wrapped in ``AbortReq``, which it carries in both
directions, also between hosts. Polling for each update would be costly, because SGLang broadcasts every order to all schedulers.
One order therefore asks for many updates, which the scheduler sends at the interval that the order states.
"""

from __future__ import annotations

import asyncio
import base64
import secrets
import time
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from sglang.srt.disaggregation.kv_events import is_kv_publisher_rank, select_kv_publisher_dp_rank
from sglang.srt.managers.io_struct import AbortReq
from sglang.srt.mem_cache.cpp_utils.native_hash import ensure_native_hash
from sglang.srt.mem_cache.events import KVCacheEventRecorder
from sglang.srt.runtime_context import get_parallel

from kvferry.workers.engine_check import intercept
from kvferry.workers.feed.log import FeedLog
from kvferry.workers.feed.route import has_more
from kvferry.workers.sglang.compat.subscriptions import Subscriber, subscribe

# kvferry sends its messages as AbortReq objects whose abort_message has this prefix. Clients cannot forge one, because they can
# choose only an abort's request ID.
_MARK = "kvferry-cache:"
_UPDATES_PER_ORDER = 64


def is_reporting_rank() -> bool:
    """Return whether this is the one scheduler of its data-parallel rank that would publish KV events."""
    return bool(is_kv_publisher_rank("{}"))


class SchedulerClient:
    """Subscribes to the cache updates of SGLang's schedulers, through a ``TokenizerManager``.

    This implements :class:`~kvferry.workers.feed.route.Schedulers`.
    """

    def __init__(self, manager: Any) -> None:
        self._manager = manager
        self._streams: dict[str, asyncio.Queue[bytes]] = {}
        subscribe(manager, "_result_dispatcher", Subscriber.CACHE_FEED, self._dispatch)

    def count_ranks(self) -> int:
        return int(self._manager.elastic_worker_count)

    def is_stopping(self) -> bool:
        return bool(self._manager.gracefully_exit)

    async def subscribe(self, rank: int, interval: float) -> AsyncGenerator[bytes, None]:
        name = f"cache-{secrets.token_hex(16)}"
        self._streams[name] = asyncio.Queue()
        self._manager.auto_create_handle_loop()
        try:
            while True:
                self._manager._dispatch_to_scheduler(AbortReq(rid=name, abort_message=f"{_MARK}{rank} {interval}"))
                for _ in range(_UPDATES_PER_ORDER):
                    yield await self._streams[name].get()
        finally:
            del self._streams[name]

    def _dispatch(self, original: Callable[[Any], Any], /, message: Any) -> Any:
        text = _read(message)
        if text is None:
            return original(message)
        if message.rid in self._streams:
            self._streams[message.rid].put_nowait(base64.b64decode(text))
        return None


@dataclass(slots=True, eq=False)
class _Order:
    message: Any
    interval: float
    num_left: int = _UPDATES_PER_ORDER
    due_at: float = 0.0


class SchedulerFeed:
    """Sends radix cache changes to the API servers that subscribe to this scheduler's data-parallel rank.

    Subscriptions arrive among the scheduler's input messages, and are removed before SGLang handles those.
    """

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        self._rank: int | None = None
        self._log = FeedLog(has_copies=False)
        # API servers subscribe to changes of the radix cache. To limit the rate of updates, each subscription waits in this list
        # for its minimum interval. It then moves to ``_log``, which answers it once the cache has changed.
        self._resting: list[_Order] = []
        subscribe(scheduler, "process_input_requests", Subscriber.CACHE_FEED, self._process)
        if is_reporting_rank():
            parallel = get_parallel()
            self._rank = select_kv_publisher_dp_rank(parallel.attn_dp_size, parallel.attn_dp_rank, parallel.dp_rank)
            intercept(scheduler.tree_cache, "take_events", self._take_events)
            intercept(scheduler, "_record_kv_event_lora_name", self._name_adapter)
            self._prepare_hashing()

    def _prepare_hashing(self) -> None:
        """Compile SGLang's native hash extension now, and stop reporting the cache to routers if that fails.

        SGLang's Python radix tree would otherwise compile it at the first KV event, and a failure would crash the scheduler. The
        default Rust tree does not need it.
        """
        cache = self._scheduler.tree_cache
        recorder: Any = getattr(getattr(cache, "tree_core", cache), "kv_events", None)
        if type(recorder) is not KVCacheEventRecorder or not cache.supports_prefix_sharing():
            return
        try:
            ensure_native_hash()
        except RuntimeError:
            recorder.enabled = False
            self._log.turn_off("SGLang cannot compile its hash extension, which needs a C++ compiler and libssl-dev")

    def _process(self, original: Callable[[list[Any]], None], /, inputs: list[Any]) -> None:
        others = []
        for message in inputs:
            text = _read(message)
            if text is None:
                others.append(message)
                continue
            rank, interval = text.split()
            if int(rank) == self._rank:
                self._resting.append(_Order(message, float(interval)))
        original(others)
        if self._rank is not None:
            self._advance()

    def _advance(self) -> None:
        publisher = self._scheduler.kv_events_publisher
        if publisher.enable_kv_cache_events:
            publisher.publish_kv_events()
        else:
            self._scheduler.tree_cache.take_events()
        for order in [each for each in self._resting if each.due_at <= time.monotonic()]:
            self._resting.remove(order)
            self._log.request(order.message.rid, partial(self._send, order))

    def _take_events(self, original: Callable[[], list[Any]]) -> list[Any]:
        events = original()
        if events:
            self._log.apply(events)
        return events

    def _name_adapter(self, _: Callable[..., None], /, req: Any, lora_name: str | None) -> None:
        """Record a request's adapter name for KV events. SGLang itself does that only if it publishes the events."""
        if self._scheduler.tree_cache.supports_prefix_sharing():
            self._scheduler.kv_event_lora_names.register(req, lora_name)

    def _send(self, order: _Order, update: bytes) -> None:
        answer = AbortReq(rid=order.message.rid, abort_message=_MARK + base64.b64encode(update).decode())
        self._scheduler.ipc_channels.send_to_tokenizer.send_output(answer, order.message)
        order.num_left -= 1
        if update and order.num_left:
            order.due_at = 0.0 if has_more(update) else time.monotonic() + order.interval
            self._resting.append(order)


def _read(message: Any) -> str | None:
    text = message.abort_message if isinstance(message, AbortReq) else None
    return text.removeprefix(_MARK) if text and text.startswith(_MARK) else None
