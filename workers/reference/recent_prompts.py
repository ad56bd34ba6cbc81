"""The prompts that a worker served lately, for those who ask later why their blocks were not found."""

from __future__ import annotations

from array import array
from collections import OrderedDict
from collections.abc import Sequence

from kvferry.control import PromptKeys
from kvferry.errors import InvalidRequestError
from kvferry.keys import BlockKey, block_keys
from kvferry.types import RequestId, is_probe

__all__ = ["Prompts"]

_MOST_TOKENS = 1 << 20  # 4 MB: eight prompts of 128 k tokens, or a thousand chats


class Prompts:
    """Bounded by the tokens of all; the oldest are forgotten."""

    def __init__(self, most_tokens: int = _MOST_TOKENS) -> None:
        self._most_tokens = most_tokens
        self._tokens = 0
        self._prompts: OrderedDict[RequestId, array[int]] = OrderedDict()

    def remember(self, request: RequestId, token_ids: Sequence[int]) -> None:
        """One that is known already, or a probe's, is passed over."""
        if request in self._prompts or is_probe(request):
            return
        self._prompts[request] = array("I", token_ids)
        self._tokens += len(token_ids)
        while self._tokens > self._most_tokens:
            self._tokens -= len(self._prompts.popitem(last=False)[1])

    def keys(self, wanted: PromptKeys) -> tuple[BlockKey, ...]:
        """Raises InvalidRequestError for a request that is not remembered."""
        prompt = self._prompts.get(wanted.request)
        if prompt is None:
            raise InvalidRequestError(
                f"the prompt of {wanted.request} is not remembered", why="it was served long ago, or elsewhere", field="request"
            )
        return tuple(block_keys(wanted.namespace, wanted.fingerprint, wanted.block_tokens, prompt))
