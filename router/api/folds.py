"""Sets the bulk of a large JSON response aside, so that the router inspects and edits only a few kilobytes of it."""

from __future__ import annotations

import secrets

from kvferry.router.api.bulk import MAX_INLINE_BYTES, offload
from kvferry.router.api.spliced import Outgoing, Piece, Spliced
from kvferry.transfer import native

__all__ = ["Folds"]

_MIN_FOLDED_BYTES = 512
# The router reads or changes every item of these.
_ENTERED, _SKIPPED = ("choices",), ("kv_transfer_params", "routed_experts")


class Folds:
    """The parts that were cut from the responses to one request.

    A folded response is valid JSON. A placeholder string stands for each long string, and for all but the first and the last item
    of each long array. Editing may move or repeat placeholders.
    """

    def __init__(self) -> None:
        self._parts: list[memoryview] = []
        self._nonce = b""  # Unpredictable, so that generated text cannot contain a placeholder.

    async def fold(self, response: bytes) -> bytes:
        """Return the folded response. It is unchanged if it is small or not JSON, or if the native core is missing."""
        if len(response) <= MAX_INLINE_BYTES or native.prompts is None:
            return response
        try:
            spans = await offload(len(response), native.prompts.find_bulk, response, _MIN_FOLDED_BYTES, _ENTERED, _SKIPPED)
        except ValueError:
            return response
        self._nonce = self._nonce or secrets.token_hex(16).encode()
        pieces: list[Piece] = []
        view, kept = memoryview(response), 0
        for start, end in spans:
            pieces += view[kept:start], b'"%b%d"' % (self._nonce, len(self._parts))
            self._parts.append(view[start:end])
            kept = end
        return b"".join((*pieces, view[kept:])) if spans else response

    def clear(self) -> None:
        self._parts.clear()

    def unfold(self, body: bytes) -> Outgoing:
        """Replace the placeholders in ``body`` with the engine's own bytes."""
        if not self._parts:
            return body
        first, *others = body.split(b'"' + self._nonce)
        pieces: list[Piece] = [first]
        for index, _, rest in (each.partition(b'"') for each in others):
            pieces += self._parts[int(index)], rest
        return Spliced(pieces)
