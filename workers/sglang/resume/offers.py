"""Lets the API server ask its schedulers to make a running request's KV available for another instance to fetch."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress
from typing import Any

import msgspec

from kvferry.common.protocol.trails import Offer
from kvferry.workers.sglang.compat import moves as compat

# How long to wait for the schedulers to make a request's KV available. None of them answers if the request has just ended.
_ANSWER_SECONDS = 4.0
_POLL_SECONDS = 0.005


class Offers:
    """Asks a ``TokenizerManager``'s schedulers for *offers*, which say where another instance can fetch a request's KV."""

    def __init__(self, manager: Any) -> None:
        self._manager = manager
        self._answers: dict[str, asyncio.Future[str]] = {}
        compat.observe_answers(manager, self._take_answer)

    async def request(self, state: Any) -> Offer | None:
        """Make a running request's KV available to another instance. Return where to fetch it, or None if that fails.

        ``state`` is SGLang's ``ReqState`` of the request. The call also waits until ``state`` has received the output tokens that
        the scheduler had sent when it replied.
        """
        name = f"move-{secrets.token_hex(16)}"
        offer = None
        answer = self._answers[name] = asyncio.get_running_loop().create_future()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(_ANSWER_SECONDS):
                    compat.send_order(self._manager, name, state.obj.rid)
                    offer = msgspec.json.decode(await answer, type=Offer)
                    # Wait until this API server has all output tokens that the scheduler's reply counts. They pass through the
                    # detokenizer process, and so can arrive after the reply. This must poll, because for a non-streaming request
                    # SGLang sets no event until the request ends.
                    while len(state.output_ids) < offer.num_output_tokens and not state.finished:  # noqa: ASYNC110
                        await asyncio.sleep(_POLL_SECONDS)
        finally:
            del self._answers[name]
            # Cancel the export of the request's KV if no scheduler has replied in time. A scheduler that started it late could
            # pause the request's decoding for a transfer that will never happen.
            if offer is None:
                self.withdraw(name)
        return offer if offer and offer.addresses else None

    def withdraw(self, name: str) -> None:
        compat.send_withdrawal(self._manager, name)

    def _take_answer(self, name: str, text: str) -> None:
        if (answer := self._answers.get(name)) and not answer.done():
            answer.set_result(text)
