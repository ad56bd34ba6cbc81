"""Asks the schedulers for an offer of a running request's KV, in the API server."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress
from typing import Any

import msgspec

from kvferry.common.protocol.trails import Offer
from kvferry.workers.sglang.compat import moves as compat

__all__ = ["Offers"]

# The wait for an offer needs a timeout, because no scheduler answers if the request has just ended.
_ANSWER_SECONDS = 4.0
_POLL_SECONDS = 0.005


class Offers:
    """Requests offers of running requests' KV from the schedulers of a ``TokenizerManager``, and awaits their replies."""

    def __init__(self, manager: Any) -> None:
        self._manager = manager
        self._answers: dict[str, asyncio.Future[str]] = {}
        compat.observe_answers(manager, self._take_answer)

    async def request(self, state: Any) -> Offer | None:
        """Return an offer of the KV of the request with this ``ReqState``, or None.

        Wait until the state has the offered tokens.
        """
        name = f"move-{secrets.token_hex(16)}"
        offer = None
        answer = self._answers[name] = asyncio.get_running_loop().create_future()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(_ANSWER_SECONDS):
                    compat.send_order(self._manager, name, state.obj.rid)
                    offer = msgspec.json.decode(await answer, type=Offer)
                    # The tokens arrive later, through the detokenizer. They are polled for, because SGLang signals only the end
                    # of a request that does not stream.
                    while len(state.output_ids) < offer.num_output_tokens and not state.finished:  # noqa: ASYNC110
                        await asyncio.sleep(_POLL_SECONDS)
        finally:
            del self._answers[name]
            # Cancel the request for a KV offer, because one that came late would suspend the running request for nothing.
            if offer is None:
                self.withdraw(name)
        return offer if offer and offer.addresses else None

    def withdraw(self, name: str) -> None:
        compat.send_withdrawal(self._manager, name)

    def _take_answer(self, name: str, text: str) -> None:
        if (answer := self._answers.get(name)) and not answer.done():
            answer.set_result(text)
