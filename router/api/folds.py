"""Sets the bulk of a large JSON response or event aside, so that the router inspects and edits only a few kilobytes of it."""

from __future__ import annotations

import secrets
from itertools import count

from kvferry.router import native
from kvferry.router.api.bulk import MAX_INLINE_BYTES, offload
from kvferry.router.payloads.spliced import Outgoing, Piece, Spliced

_DATA = b"data: "
_MIN_FOLDED_BYTES = 512
# The router reads or changes every item of these arrays, so none of their items is cut out whole.
_ENTERED = ("choices",)
_SKIPPED = ("kv_transfer_params", "routed_experts")


class Folds:
    """The parts that were cut from the responses to one request.

    A folded response is valid JSON. A placeholder string stands for each long string, and for all but the first and the last item
    of each long array. Editing may move or repeat placeholders.
    """

    def __init__(self) -> None:
        self._parts: dict[int, memoryview] = {}
        self._passing: set[int] = set()  # Parts cut from stream events. Each is freed once it has been sent.
        self._numbers = count()
        self._nonce = b""  # Unpredictable, so that generated text cannot contain a placeholder.

    async def fold(self, response: bytes) -> bytes:
        """Return the folded response. It is unchanged if it is small or not JSON."""
        return self._cut(response, await _find_bulk(response, 0, len(response)))

    async def fold_events(self, events: bytes) -> bytes:
        """Fold each large event in a batch. :meth:`unfold` frees those parts, so that a stream does not collect them."""
        spans = []
        start = 0
        while len(events) - start > MAX_INLINE_BYTES and (end := events.find(b"\n\n", start)) >= 0:
            if (data := events.find(_DATA, start, end)) >= 0:
                spans += await _find_bulk(events, data + len(_DATA), end)
            start = end + 2
        return self._cut(events, spans, is_passing=True)

    def clear(self) -> None:
        self._parts.clear()

    def unfold(self, body: bytes) -> Outgoing:
        """Replace the placeholders in ``body`` with the engine's own bytes."""
        if not self._parts:
            return body
        first, *others = body.split(b'"' + self._nonce)
        pieces: list[Piece] = [first]
        found = [(int(number), rest) for number, _, rest in (each.partition(b'"') for each in others)]
        for number, rest in found:
            pieces += self._parts[number], rest
        for number in self._passing.intersection(number for number, _ in found):
            self._passing.remove(number)
            del self._parts[number]
        return Spliced(pieces) if found else body

    def _cut(self, text: bytes, spans: list[tuple[int, int]], *, is_passing: bool = False) -> bytes:
        if not spans:
            return text
        self._nonce = self._nonce or secrets.token_hex(16).encode()
        pieces: list[Piece] = []
        view = memoryview(text)
        kept = 0
        for (start, end), number in zip(spans, self._numbers, strict=False):
            pieces += view[kept:start], b'"%b%d"' % (self._nonce, number)
            self._parts[number] = view[start:end]
            kept = end
            if is_passing:
                self._passing.add(number)
        return b"".join((*pieces, view[kept:]))


async def _find_bulk(text: bytes, start: int, end: int) -> list[tuple[int, int]]:
    """Return the spans of ``text`` to cut from the JSON value between ``start`` and ``end``."""
    if end - start <= MAX_INLINE_BYTES:
        return []
    try:
        value = memoryview(text)[start:end]
        spans = await offload(len(value), native.prompts.find_bulk, value, _MIN_FOLDED_BYTES, _ENTERED, _SKIPPED)
    except ValueError:
        return []
    return [(start + first, start + last) for first, last in spans]
