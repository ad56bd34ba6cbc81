"""What the store has of the prompts that an engine computes, as its scheduler sees it. Pure.

The store is a pool of its own, behind another daemon: its blocks outlive the engine, and others find them there. A prompt's full
blocks are fetched from it where they are stored, and kept in it as steps fill them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from kvferry.keys import Namespace
from kvferry.types import BlockId, RequestId

__all__ = ["NOTHING", "Find", "Part", "Prefixes", "StoreOrders"]


@dataclass(frozen=True, slots=True)
class Find:
    """The store is to hold what it has of a prompt, and room for the rest. token_ids: of the prompt's full blocks; names: vLLM's
    hashes of these, where somebody wants to know what is stored (``events.py``)."""

    request: RequestId
    namespace: Namespace
    token_ids: tuple[int, ...]
    names: tuple[bytes, ...] = ()
    weights: str = ""  # the salt of the weight identity; empty for checkpoint weights


@dataclass(frozen=True, slots=True)
class Part:
    """The engine's ``blocks`` for a prompt, from its ``first``-th one on."""

    request: RequestId
    first: int
    blocks: tuple[BlockId, ...]


@dataclass(frozen=True, slots=True)
class StoreOrders:
    """``over``: requests that need the store no more, to be told first; ``fetches`` are to be filled from it; ``keeps`` are
    filled by this step, and go there."""

    finds: tuple[Find, ...] = ()
    fetches: tuple[Part, ...] = ()
    keeps: tuple[Part, ...] = ()
    over: tuple[RequestId, ...] = ()


NOTHING = StoreOrders()


@dataclass(slots=True)
class _Prompt:
    """``full``: its full blocks; ``answers``: how many of them the stores of the ranks had, of those that have said so;
    ``stored``: how many all of them have, None until all have said so; ``computed``: how many the engine had when it asked
    last."""

    full: int
    answers: list[int] = field(default_factory=list)
    stored: int | None = None
    computed: int = 0


class Prefixes:
    """Requests from :meth:`is_new` to :meth:`ended`; a request that it does not know has nothing stored.

    Each of the engine's ``ranks`` has a store of its own, for its part of every block.
    """

    def __init__(self, block_tokens: int, ranks: int = 1) -> None:
        self._block_tokens = block_tokens
        self._ranks = ranks
        self._prompts: dict[RequestId, _Prompt] = {}
        self._finds: list[Find] = []
        self._fetches: list[Part] = []
        self._keeps: list[Part] = []
        self._over: list[RequestId] = []

    def is_new(
        self, request: RequestId, namespace: Namespace, token_ids: Sequence[int], names: Sequence[bytes] = (), weights: str = ""
    ) -> None:
        """A request has come, with this prompt. ``names``: of its full blocks."""
        full = len(token_ids) // self._block_tokens
        if full:
            self._prompts[request] = _Prompt(full)
            self._finds.append(
                Find(request, namespace, tuple(token_ids[: full * self._block_tokens]), tuple(names[:full]), weights)
            )

    def found(self, stored: Mapping[RequestId, Collection[int | None]]) -> None:
        """The stores of some ranks have so many blocks of these prompts; None: one is of no use for it, or not any more."""
        for request, answers in stored.items():
            prompt = self._prompts.get(request)
            if prompt is None:
                continue
            if None in answers:
                self.ended(request)
                continue
            prompt.answers += [blocks for blocks in answers if blocks is not None]
            if prompt.stored is None and len(prompt.answers) >= self._ranks:
                prompt.stored = min(prompt.answers)

    def lacks(self, request: RequestId) -> bool:
        """Whether the store is to get more of this prompt."""
        prompt = self._prompts.get(request)
        return prompt is not None and prompt.stored is not None and prompt.stored < prompt.full

    def stored_beyond(self, request: RequestId, tokens: int) -> int | None:
        """How many tokens the store has after the first ``tokens``, which fill whole blocks here; None: ask again."""
        prompt = self._prompts.get(request)
        if prompt is None:
            return 0
        prompt.computed = tokens // self._block_tokens
        return None if prompt.stored is None else max(0, prompt.stored - prompt.computed) * self._block_tokens

    def fetch(self, request: RequestId, tokens: int, blocks: Sequence[BlockId]) -> None:
        """Bring ``tokens`` tokens from the store, after those that were computed; ``blocks`` are for the whole prompt."""
        first = self._prompts[request].computed
        self._fetches.append(Part(request, first, tuple(blocks[first : first + tokens // self._block_tokens])))

    def computes(self, request: RequestId, tokens: int, blocks: Sequence[BlockId]) -> None:
        """With this step the first ``tokens`` tokens of the request are in its ``blocks``."""
        prompt = self._prompts.get(request)
        if prompt is None or prompt.stored is None:
            return
        filled = min(tokens // self._block_tokens, prompt.full)
        if filled > prompt.stored:
            self._keeps.append(Part(request, prompt.stored, tuple(blocks[prompt.stored : filled])))
            prompt.stored = filled

    def ended(self, request: RequestId) -> None:
        """The request is over, or needs the store no more."""
        if self._prompts.pop(request, None) is None:
            return
        unsaid = [find for find in self._finds if find.request == request]
        if unsaid:  # the store need not hear of it
            self._finds.remove(unsaid[0])
        else:
            self._over.append(request)

    def orders(self) -> StoreOrders:
        """What has come up since the last call."""
        orders = StoreOrders(tuple(self._finds), tuple(self._fetches), tuple(self._keeps), tuple(self._over))
        self._finds, self._fetches, self._keeps, self._over = [], [], [], []
        return orders
