"""Tracks the KV that a prefill rank offers, and produces the doorbell records for its hand-offs. Pure.

A prompt is offered from its last prefill step on, when all its blocks are allocated. Layers computed before the peer's request
are reported at once and the rest one by one. That includes prefix cache hits, which another request in the same step may still be
computing. Each *part*, a head shard or a reader, is a separate hand-off, which the peer may request in several segments.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from kvferry.control import Segment
from kvferry.errors import ProtocolError, Stage, Where
from kvferry.handoff import PagesReady
from kvferry.types import BlockId, RequestId
from kvferry.workers.vllm.groups import TransferOrder, order_blocks
from kvferry.workers.vllm.identity.digest import find_mismatch
from kvferry.workers.vllm.metadata import Prompt

__all__ = ["Outgoing", "Ring"]

_MAX_ENDED = 4096


class Ring(NamedTuple):
    """A doorbell record. ``pages`` is None for the final record of a push."""

    push: int
    pages: PagesReady | None


class _Push(NamedTuple):
    """An open push. ``spans`` has the first missing token and the number missing, for each group."""

    number: int
    spans: tuple[tuple[int, int], ...]


@dataclass(slots=True, eq=False)
class _Offer:
    """An offered prompt. ``is_closed`` rejects further pushes.

    ``pushes`` has each (part, segment) in flight, ``segments`` each part's finished segments, and ``over`` the finished parts.
    """

    request: RequestId
    name: RequestId
    blocks: tuple[tuple[BlockId, ...], ...]
    digest: bytes
    tokens: int
    has_all_tokens: bool
    num_parts: int
    prompt: Prompt
    written: bool = False
    pushes: dict[tuple[int, int], _Push] = field(default_factory=dict)
    segments: dict[int, set[int]] = field(default_factory=dict)
    over: set[int] = field(default_factory=set)
    is_closed: bool = False


class Outgoing:
    """The offered prompts of one rank. For each step call :meth:`begin`, :meth:`layer_written` per layer, and :meth:`end`.

    Args:
        groups: Number of layers in each KV cache group. Blocks are sized for the largest.
        parts: Number of head shards on this rank.
    """

    def __init__(self, groups: Sequence[int], block_tokens: int, parts: int = 1) -> None:
        self._parts = parts
        self._groups = groups
        self._max_layers = max(groups)
        self._block_tokens = block_tokens
        self._offers: dict[RequestId, _Offer] = {}
        self._named: dict[RequestId, _Offer] = {}  # by transfer ID
        self._ended: dict[RequestId, bool] = {}
        """Recently ended transfer IDs. True marks one that was declined before its prefill."""
        self._step: list[_Offer] = []
        self._written = [0] * len(groups)  # layers computed in this step, per group

    def __contains__(self, request: RequestId) -> bool:
        return request in self._offers

    @property
    def requests(self) -> list[RequestId]:
        """The requests whose KV is on offer or being sent."""
        return list(self._offers)

    @property
    def ends_prompts(self) -> bool:
        """Whether the current step completes an offered prompt."""
        return bool(self._step)

    def find(self, name: RequestId) -> RequestId | None:
        """Return the request with the transfer ID ``name``, or None."""
        offer = self._named.get(name)
        return offer.request if offer else None

    def tokens(self, name: RequestId) -> int:
        """Return a transfer's split point, or 0 if it is not split or is unknown."""
        offer = self._named.get(name)
        return offer.tokens if offer else 0

    def get_prompt(self, request: RequestId) -> Prompt:
        """Return the prompt that a request offers. Raises KeyError if it offers none."""
        return self._offers[request].prompt

    def may_come(self, name: RequestId) -> bool:
        """Return whether the transfer has been neither offered nor ended."""
        return name not in self._named and name not in self._ended

    def decline(self, name: RequestId) -> None:
        """Mark a transfer as unwanted before its prefill."""
        if self.may_come(name):
            self._record_end(name, unwanted=True)

    def is_wanted(self, request: RequestId) -> bool:
        """Return whether a peer is reading the request's KV."""
        offer = self._offers.get(request)
        return offer is not None and bool(offer.pushes)

    def begin(self, prompts: Iterable[Prompt]) -> list[RequestId]:
        """Offer the prompts that this step completes, possibly again after preemption. Return those already declined."""
        self._written = [0] * len(self._written)
        self._step = []
        declined = []
        for prompt in prompts:
            before = self._offers.get(prompt.request)
            if self._ended.pop(prompt.name, False) or (before is not None and before.is_closed):
                declined.append(prompt.request)
            offer = _Offer(
                prompt.request,
                prompt.name,
                prompt.blocks,
                prompt.digest,
                prompt.tokens,
                prompt.has_all_tokens,
                self._parts,
                prompt,
            )
            self._offers[prompt.request] = self._named[prompt.name] = offer
            self._step.append(offer)
        return declined

    def layer_written(self, group: int = 0) -> list[Ring]:
        """Return the records for a group's next layer. Extra layers, such as a draft model's, are ignored."""
        if self._written[group] == self._groups[group]:
            return []
        layer = self._written[group]
        self._written[group] += 1
        return [ring for offer in self._step for push in offer.pushes.values() for ring in self._pages(push, group, layer, 1)]

    def end(self) -> list[Ring]:
        """Finish the step and return the remaining records of its pushes."""
        pushes = [push for offer in self._step for push in offer.pushes.values()]
        rings = [
            ring
            for push in pushes
            for group, written in enumerate(self._written)
            for ring in self._pages(push, group, written, self._groups[group] - written)
        ]
        for offer in self._step:
            offer.written = True
        self._step = []
        return rings + [Ring(push.number, None) for push in pushes]

    def open(
        self,
        name: RequestId,
        push: int,
        there: int,
        lacks: int,
        part: int = 0,
        digest: bytes = b"",
        *,
        num_readers: int = 0,
        num_missing: Sequence[int] = (),
        block_tokens: int = 0,
        segment: Segment | None = None,
        is_packed: bool = False,
    ) -> tuple[RequestId, tuple[BlockId, ...], list[Ring]]:
        """Open the push of shard ``part`` to a peer that has ``there`` blocks cached and needs ``lacks`` more.

        ``digest`` is the peer's prompt digest; version 0.1 sends none. ``block_tokens`` is the peer's block size if it
        differs. With ``num_readers``, ``part`` is the index of a reader. See :class:`kvferry.control.HandOver`. A packed
        push gets no blocks and no records, because its sender fills slots.

        Returns:
            The request, its blocks in transfer order, and the records for the layers computed so far.

        Raises:
            ProtocolError: The transfer is unknown or was already requested, or the prompts differ.
        """
        offer = self._admit(name, part, num_readers, segment)
        if segment is not None and not is_packed:  # The sidecar clips the records to the segment's grant.
            if not segment.num_cached <= there < there + lacks <= segment.num_blocks:
                raise _refused(name, "the segment is outside the prompt")
            there, lacks = segment.num_cached, segment.num_blocks - segment.num_cached
        if mismatch := find_mismatch(offer.digest, digest):
            raise _refused(name, mismatch.why, mismatch.hint)
        if is_packed:
            offer.pushes[part, _get_number(segment)] = _Push(push, ())
            return offer.request, (), []
        size = block_tokens or self._block_tokens
        if size == self._block_tokens:
            order = _match_blocks(offer, there, lacks, num_missing)
        else:
            order = TransferOrder(_resize_blocks(offer, there + lacks, self._block_tokens, size), there, ((there, lacks),))
        offer.pushes[part, _get_number(segment)] = opened = _Push(
            push, tuple((first * size, count * size) for first, count in order.spans)
        )
        written = self._groups if offer.written else self._written
        rings = [ring for group, layers in enumerate(written) for ring in self._pages(opened, group, 0, layers)]
        for group, layers in enumerate(self._groups):  # The grant also covers the padding layers of smaller groups.
            rings += self._pages(opened, group, layers, self._max_layers - layers)
        return offer.request, order.blocks, rings + [Ring(push, None)] * offer.written

    def skip(self, name: RequestId, part: int, num_readers: int, segment: Segment | None = None) -> RequestId:
        """Accept a reader that needs nothing, and return the request to pass to :meth:`ended`. Errors are as for :meth:`open`."""
        return self._admit(name, part, num_readers, segment).request

    def ended(self, request: RequestId, part: int = 0, segment: Segment | None = None) -> bool:
        """Record the end of a shard's push, and return whether the request's blocks can be released."""
        offer = self._offers.get(request)
        if offer is None:
            return True
        offer.pushes.pop((part, _get_number(segment)), None)
        offer.segments.setdefault(part, set()).add(_get_number(segment))
        if segment is None or len(offer.segments[part]) >= segment.num_segments:
            offer.over.add(part)
        return not offer.pushes and (offer.is_closed or len(offer.over) >= offer.num_parts)

    def close(self, request: RequestId) -> bool:
        """Reject further pushes of a request, and return whether none is in flight."""
        offer = self._offers.get(request)
        if offer is not None:
            offer.is_closed = True
        return offer is None or not offer.pushes

    def forget(self, request: RequestId) -> None:
        """Remove a request's offer, if it has one."""
        offer = self._offers.pop(request, None)
        if offer is None:
            return
        if self._named.get(offer.name) is offer:  # Another request may have reused the transfer ID.
            del self._named[offer.name]
            self._record_end(offer.name, unwanted=False)
        if offer in self._step:
            self._step.remove(offer)

    def _admit(self, name: RequestId, part: int, num_readers: int, segment: Segment | None) -> _Offer:
        offer, number = self._named.get(name), _get_number(segment)
        if not 0 <= part < (num_readers or self._parts):
            hint = "The router must forward kv_transfer_params unchanged, and all engines need the same max_tp_size."
            raise _refused(name, "the requested KV heads belong to another rank", hint)
        if offer is None or offer.is_closed or (part, number) in offer.pushes or number in offer.segments.get(part, ()):
            gone = offer is None or offer.is_closed
            why = "it was never computed here, or has been released" if gone else "another engine has requested it"
            raise _refused(name, why)
        offer.num_parts = num_readers or self._parts
        return offer

    def _record_end(self, name: RequestId, *, unwanted: bool) -> None:
        self._ended[name] = unwanted
        if len(self._ended) > _MAX_ENDED:
            del self._ended[next(iter(self._ended))]

    def _pages(self, push: _Push, group: int, first_layer: int, layers: int) -> list[Ring]:
        """Return the record for a range of layers of a group's missing blocks, unless it is empty."""
        first, tokens = push.spans[group] if push.spans else (0, 0)
        return [Ring(push.number, PagesReady(first_layer, layers, first, tokens))] if layers and tokens else []


def _get_number(segment: Segment | None) -> int:
    return segment.number if segment else 0


def _refused(name: RequestId, why: str, hint: str = "") -> ProtocolError:
    return ProtocolError(f"cannot hand off the KV of request {name}", where=Where(stage=Stage.HANDOFF), why=why, hint=hint)


def _match_blocks(offer: _Offer, num_cached: int, num_wanted: int, num_missing: Sequence[int]) -> TransferOrder:
    """Order the offer's blocks as the peer has ordered its own. Version 0.1 sends no ``num_missing``."""
    groups = offer.blocks
    order = order_blocks(groups, num_missing) if len(num_missing) == len(groups) else _order_blocks(groups, num_wanted)
    total = num_cached + num_wanted
    if (order.there, len(order.blocks)) != (num_cached, total):
        why = f"{num_wanted} of {total} blocks were requested, but the prompt has {len(order.blocks)} in {len(groups)} groups"
        raise _refused(offer.name, why)
    return order


def _resize_blocks(offer: _Offer, num_blocks: int, ours: int, theirs: int) -> tuple[BlockId, ...]:
    """Return the blocks of ``ours`` tokens that fill a peer's ``num_blocks`` blocks of ``theirs`` tokens."""
    blocks, num_tokens = offer.blocks[0], num_blocks * theirs
    if not offer.has_all_tokens or not -ours < num_tokens - len(blocks) * ours < theirs:
        why = f"blocks have {ours} tokens on the prefill instance and {theirs} on the decode instance"
        raise _refused(offer.name, why, "Use the same --block-size on both.")
    # The unused end of the peer's last block must be written too, so the last block is repeated.
    return blocks + blocks[-1:] * (-(-num_tokens // ours) - len(blocks))


def _order_blocks(blocks: Sequence[Sequence[BlockId]], lacks: int) -> TransferOrder:
    """Order the blocks for the shortest per-group suffix that covers at least ``lacks`` blocks in total."""
    lengths = [len(group) for group in blocks]
    last = bisect_left(range(max(lengths)), lacks, key=lambda last: sum(min(last, length) for length in lengths))
    return order_blocks(blocks, last)
