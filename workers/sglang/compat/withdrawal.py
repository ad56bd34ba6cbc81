"""Connects :mod:`kvferry.workers.withdrawal` to SGLang's schedulers and API servers.

SGLang can flush its radix cache only while it is idle. Later requests therefore get another ``extra_key``, and the old nodes
age out. As in ``cache_feed``, messages travel as ``AbortReq``, which all ranks receive at the same place among their requests.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from typing import Any

from sglang.srt.disaggregation.kv_events import is_kv_publisher_rank
from sglang.srt.managers.io_struct import AbortReq

from kvferry.workers.sglang.compat.subscriptions import Subscriber, subscribe
from kvferry.workers.withdrawal.logits import NanCounter
from kvferry.workers.withdrawal.state import WithdrawalState

_MARK = "kvferry-withdrawals:"
_CALL_SECONDS = 60.0


class SchedulerClient:
    """Calls the schedulers through a ``TokenizerManager``."""

    def __init__(self, manager: Any) -> None:
        self._manager = manager
        self._calls: dict[str, asyncio.Queue[str]] = {}
        subscribe(manager, "_result_dispatcher", Subscriber.WITHDRAWAL, self._dispatch)

    async def call(self, order: str) -> list[str]:
        """Return the reply of each data-parallel rank, or nothing if one is missing."""
        name = f"withdrawals-{secrets.token_hex(16)}"
        self._calls[name] = asyncio.Queue()
        try:
            self._manager.auto_create_handle_loop()
            self._manager._dispatch_to_scheduler(AbortReq(rid=name, abort_message=_MARK + order))
            async with asyncio.timeout(_CALL_SECONDS):
                return [await self._calls[name].get() for _ in range(self._manager.elastic_worker_count)]
        except TimeoutError:
            return []
        finally:
            del self._calls[name]

    def _dispatch(self, original: Callable[[Any], Any], /, message: Any) -> Any:
        reply = _read(message)
        if reply is None:
            return original(message)
        if message.rid in self._calls:
            self._calls[message.rid].put_nowait(reply)
        return None


class SchedulerHooks:
    """Applies orders, and samples the logits. Only a pipeline's first stage replies, which has no logits."""

    def __init__(self, scheduler: Any, drop_kv: Callable[[str], None]) -> None:
        self._scheduler = scheduler
        self._state = WithdrawalState(drop_kv)
        self._counter = NanCounter()
        subscribe(scheduler, "process_input_requests", Subscriber.WITHDRAWAL, self._process)
        subscribe(scheduler.tp_worker.model_runner, "forward", Subscriber.WITHDRAWAL, self._observe)

    def _process(self, original: Callable[[list[Any]], None], /, inputs: list[Any]) -> None:
        others = []
        for message in inputs:
            order = _read(message)
            if order is None:
                others.append(message)
            else:
                self._answer(message, order)
        original(others)

    def _answer(self, message: Any, order: str) -> None:
        self._state.num_nan_steps += self._counter.take_count()
        reply = AbortReq(rid=message.rid, abort_message=_MARK + self._state.exchange(order))
        if is_kv_publisher_rank("{}"):
            self._scheduler.ipc_channels.send_to_tokenizer.send_output(reply, message)

    def _observe(self, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        output = forward(*args, **kwargs)
        self._counter.observe(getattr(output.logits_output, "next_token_logits", None))
        return output


def _read(message: Any) -> str | None:
    text = message.abort_message if isinstance(message, AbortReq) else None
    return text.removeprefix(_MARK) if text and text.startswith(_MARK) else None
