"""Keeps a worker's recent prompts so that ``kvferry blocks explain`` can diagnose their cache misses."""

from __future__ import annotations

from array import array
from collections import OrderedDict
from collections.abc import Sequence

from kvferry.control import PromptKeys
from kvferry.errors import InvalidRequestError
from kvferry.keys import BlockKey, block_keys
from kvferry.types import RequestId, is_probe

__all__ = ["Prompts"]

_MAX_TOKENS = 1 << 20  # 4 MiB of token IDs, or eight 128K-token prompts


class Prompts:
    """The token IDs of recent prompts. The oldest prompts are dropped once the total exceeds ``most_tokens``."""

    def __init__(self, most_tokens: int = _MAX_TOKENS) -> None:
        self._max_tokens = most_tokens
        self._num_tokens = 0
        self._prompts: OrderedDict[RequestId, array[int]] = OrderedDict()

    def remember(self, request: RequestId, token_ids: Sequence[int]) -> None:
        """Record a request's prompt, unless it is already recorded or is a health probe."""
        if request in self._prompts or is_probe(request):
            return
        self._prompts[request] = array("I", token_ids)
        self._num_tokens += len(token_ids)
        while self._num_tokens > self._max_tokens:
            self._num_tokens -= len(self._prompts.popitem(last=False)[1])

    def keys(self, wanted: PromptKeys) -> tuple[BlockKey, ...]:
        """Compute a recorded prompt's block keys for the given namespace, fingerprint and block size.

        Raises:
            InvalidRequestError: The request is not on record.
        """
        prompt = self._prompts.get(wanted.request)
        if prompt is None:
            raise InvalidRequestError(
                f"no prompt is recorded for {wanted.request}", why="it is too old, or another worker served it", field="request"
            )
        return tuple(block_keys(wanted.namespace, wanted.fingerprint, wanted.block_tokens, prompt))
