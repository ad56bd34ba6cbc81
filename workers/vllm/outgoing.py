"""Prompts that this engine computes for others, and what the daemon is to be told of their pages. Pure.

A prompt is known from the step on that computes its end, since all of its blocks are there then. Layers that were written before
a peer has asked for it are announced at once, the rest one by one: also of tokens that the step finds in the prefix cache, since
another prompt of the same step may compute them. Peers may ask for its heads in several parts (``parts.py``).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from kvferry.errors import ProtocolError, Stage, Where
from kvferry.handoff import PagesReady
from kvferry.types import BlockId, RequestId
from kvferry.workers.vllm.groups import Lacking, lacking
from kvferry.workers.vllm.identity.digest import find_mismatch
from kvferry.workers.vllm.orders import Prompt

__all__ = ["Outgoing", "Ring"]

_MOST_OVER = 4096


class Ring(NamedTuple):
    """Pages of a push that are written; None: all have been announced."""

    push: int
    pages: PagesReady | None


class _Push(NamedTuple):
    """``spans``: for each group, the first block of it that the peer lacks, and how many."""

    number: int
    spans: tuple[tuple[int, int], ...]


@dataclass(slots=True, eq=False)
class _Known:
    """``blocks``: of each group; ``pushes``: of the parts that peers read, by their number; ``over``: those that
    they have read; ``is_closed``: nobody will ask for others."""

    request: RequestId
    name: RequestId
    blocks: tuple[tuple[BlockId, ...], ...]
    digest: bytes
    tokens: int
    written: bool = False
    pushes: dict[int, _Push] = field(default_factory=dict)
    over: set[int] = field(default_factory=set)
    is_closed: bool = False


class Outgoing:
    """The prompts of one rank of an engine, whose heads are so many ``parts``. A step is :meth:`begin`, :meth:`layer_written` for
    each layer, :meth:`end`.

    ``groups``: how many layers each has (``groups.py``); a block has room for those of the largest.
    """

    def __init__(self, groups: Sequence[int], block_tokens: int, parts: int = 1) -> None:
        self._parts = parts
        self._groups = groups
        self._room = max(groups)
        self._block_tokens = block_tokens
        self._known: dict[RequestId, _Known] = {}
        self._named: dict[RequestId, _Known] = {}  # by what peers call them
        self._over: dict[RequestId, bool] = {}
        """The latest names that nothing is known of any more; true: it is not to be kept if it comes."""
        self._step: list[_Known] = []
        self._written = [0] * len(groups)  # layers of this step

    def __contains__(self, request: RequestId) -> bool:
        return request in self._known

    @property
    def requests(self) -> list[RequestId]:
        """The requests whose KV is on offer or being sent."""
        return list(self._known)

    @property
    def ends_prompts(self) -> bool:
        """Whether the step computes the end of such a prompt."""
        return bool(self._step)

    def find(self, name: RequestId) -> RequestId | None:
        """The request that peers call so; None where no such prompt is known."""
        known = self._named.get(name)
        return known.request if known else None

    def tokens(self, name: RequestId) -> int:
        """How many are computed here of the prompt that peers call so; 0: all, or it is not known."""
        known = self._named.get(name)
        return known.tokens if known else 0

    def may_come(self, name: RequestId) -> bool:
        """Whether a prompt of that name may still begin here."""
        return name not in self._named and name not in self._over

    def decline(self, name: RequestId) -> None:
        """Nobody will ask for it if it comes."""
        if self.may_come(name):
            self._note_over(name, unwanted=True)

    def is_wanted(self, request: RequestId) -> bool:
        """Whether peers read this prompt."""
        known = self._known.get(request)
        return known is not None and bool(known.pushes)

    def begin(self, prompts: Iterable[Prompt]) -> list[RequestId]:
        """A step computes the rest of these prompts, some again after a preemption. Returns those that were declined before."""
        self._written = [0] * len(self._written)
        self._step = []
        declined = []
        for prompt in prompts:
            before = self._known.get(prompt.request)
            if self._over.pop(prompt.name, False) or (before is not None and before.is_closed):
                declined.append(prompt.request)
            known = _Known(prompt.request, prompt.name, prompt.blocks, prompt.digest, prompt.tokens)
            self._known[prompt.request] = self._named[prompt.name] = known
            self._step.append(known)
        return declined

    def layer_written(self, group: int = 0) -> list[Ring]:
        """The next layer of a group is written. Those of a draft model come after the last, and are nobody's."""
        if self._written[group] == self._groups[group]:
            return []
        layer = self._written[group]
        self._written[group] += 1
        return [ring for known in self._step for push in known.pushes.values() for ring in self._pages(push, group, layer, 1)]

    def end(self) -> list[Ring]:
        """The step is over, and every layer written."""
        pushes = [push for known in self._step for push in known.pushes.values()]
        rings = [
            ring
            for push in pushes
            for group, written in enumerate(self._written)
            for ring in self._pages(push, group, written, self._groups[group] - written)
        ]
        for known in self._step:
            known.written = True
        self._step = []
        return rings + [Ring(push.number, None) for push in pushes]

    def open(
        self, name: RequestId, push: int, there: int, lacks: int, part: int = 0, digest: bytes = b""
    ) -> tuple[RequestId, tuple[BlockId, ...], list[Ring]]:
        """A peer asks for a part of a prompt, of which it has ``there`` blocks and ``lacks`` others; the request it is of, its
        blocks, and what is written already. ``digest``: of the prompt's tokens as the peer has them; one of version 0.1
        tells none.

        Raises ProtocolError where it is not known, was asked for before, or has other tokens or blocks.
        """
        known = self._named.get(name)
        if not 0 <= part < self._parts:
            hint = "The router must forward kv_transfer_params unchanged, and all engines need the same max_tp_size."
            raise _refused(name, "the requested KV heads belong to another rank", hint)
        if known is None or known.is_closed or part in known.pushes or part in known.over:
            gone = known is None or known.is_closed
            why = "it was never computed here, or has been released" if gone else "another engine has requested it"
            raise _refused(name, why)
        if mismatch := find_mismatch(known.digest, digest):
            raise _refused(name, mismatch.why, mismatch.hint)
        crossing = _lacking(known.blocks, lacks)
        if (crossing.there, len(crossing.blocks)) != (there, there + lacks):
            count = sum(map(len, known.blocks))
            why = f"{lacks} of {there + lacks} blocks were requested, but the prompt has {count} in {len(known.blocks)} groups"
            raise _refused(name, why)
        known.pushes[part] = opened = _Push(push, crossing.spans)
        written = self._groups if known.written else self._written
        rings = [ring for group, layers in enumerate(written) for ring in self._pages(opened, group, 0, layers)]
        for group, layers in enumerate(self._groups):  # the rest of a block's room has nothing, and is owed all the same
            rings += self._pages(opened, group, layers, self._room - layers)
        return known.request, crossing.blocks, rings + [Ring(push, None)] * known.written

    def ended(self, request: RequestId, part: int = 0) -> bool:
        """A peer reads a part no more; whether nobody will read any other of the prompt either."""
        known = self._known.get(request)
        if known is None:
            return True
        known.pushes.pop(part, None)
        known.over.add(part)
        return not known.pushes and (known.is_closed or len(known.over) == self._parts)

    def close(self, request: RequestId) -> bool:
        """Nobody will ask for a part that is not being read; whether none is."""
        known = self._known.get(request)
        if known is not None:
            known.is_closed = True
        return known is None or not known.pushes

    def forget(self, request: RequestId) -> None:
        """Nobody will ask for it any more; one that is not known is fine."""
        known = self._known.pop(request, None)
        if known is None:
            return
        if self._named.get(known.name) is known:  # another request may have the same name
            del self._named[known.name]
            self._note_over(known.name, unwanted=False)
        if known in self._step:
            self._step.remove(known)

    def _note_over(self, name: RequestId, *, unwanted: bool) -> None:
        self._over[name] = unwanted
        if len(self._over) > _MOST_OVER:
            del self._over[next(iter(self._over))]

    def _pages(self, push: _Push, group: int, first_layer: int, layers: int) -> list[Ring]:
        """Layers of what a peer lacks in a group."""
        first, blocks = push.spans[group]
        size = self._block_tokens
        return [Ring(push.number, PagesReady(first_layer, layers, first * size, blocks * size))] if layers and blocks else []


def _refused(name: RequestId, why: str, hint: str = "") -> ProtocolError:
    return ProtocolError(f"cannot hand off the KV of request {name}", where=Where(stage=Stage.HANDOFF), why=why, hint=hint)


def _lacking(blocks: Sequence[Sequence[BlockId]], lacks: int) -> Lacking:
    """Where a peer lacks so many blocks of all groups together, or a few more: that says how many of each."""
    lengths = [len(group) for group in blocks]
    last = bisect_left(range(max(lengths)), lacks, key=lambda last: sum(min(last, length) for length in lengths))
    return lacking(blocks, last)
