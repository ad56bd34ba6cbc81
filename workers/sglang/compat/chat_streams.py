"""Patches SGLang's API server to put token IDs into the chat streams that ask for them."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from functools import cache, wraps
from typing import Any

from sglang.srt.entrypoints.openai.chat_encoding_adapters import OPENAI_CHAT_WIRE
from sglang.srt.entrypoints.openai.serving_chat import OpenAIServingChat

from kvferry.workers.sglang.request.chat_ids import HEADER, ChatIds


class _ObservedWire:
    """Wraps SGLang's event formatter for one chat response, to see the token IDs in each output of the engine."""

    def __init__(self, wire: Any, ids: ChatIds) -> None:
        self._wire = wire
        self._ids = ids

    def __getattr__(self, name: str) -> Any:
        return getattr(self._wire, name)

    def observe(self, index: int, content: Mapping[str, Any]) -> None:
        self._ids.note_step(content)
        self._wire.observe(index, content)


@cache
def add_token_ids() -> None:
    """Make SGLang's chat streams include token IDs when a router requests them. Repeated calls do nothing.

    A router uses the IDs to continue a failed stream elsewhere. A stream gets none if it has a model-specific event format. It
    also gets none if its chat template adds stop strings, which would be lost when the prompt is resent as token IDs.
    """
    original = OpenAIServingChat._generate_chat_stream

    @wraps(original)
    def generate(serving: Any, adapted_request: Any, request: Any, raw_request: Any, *args: Any, **kwargs: Any) -> Any:
        is_plain = type(kwargs.get("wire")) is type(OPENAI_CHAT_WIRE) and request.n == 1
        is_requested = is_plain and raw_request is not None and HEADER in raw_request.headers
        if not is_requested or (adapted_request.sampling_params.get("stop") or None) != (request.stop or None):
            return original(serving, adapted_request, request, raw_request, *args, **kwargs)
        ids = ChatIds()
        adapted_request.return_prompt_token_ids = True
        kwargs["wire"] = _ObservedWire(kwargs["wire"], ids)
        return _rewrite(original(serving, adapted_request, request, raw_request, *args, **kwargs), ids)

    OpenAIServingChat._generate_chat_stream = generate


async def _rewrite(events: AsyncGenerator[str, None], ids: ChatIds) -> AsyncGenerator[str, None]:
    async with aclosing(events):
        async for event in events:
            if rewritten := ids.rewrite(event):
                yield rewritten
