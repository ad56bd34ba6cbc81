"""Decides whether the KV that an instance has loaded is, bit for bit, what its source held. Pure.

Two computations of a token differ by rounding, so a difference proves damage only where the source is certain. Everywhere else
it is a gap in the comparison, and the verdict says so.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import chain
from typing import NamedTuple

import numpy as np

from kvferry.common.protocol.audits import HANDOFF, STORE, Sketch
from kvferry.common.protocol.page_digests import Digests, Kind, Mask, Name, Replica, list_replicas
from kvferry.common.protocol.sketches import NUM_PROJECTIONS, Outcome, Part, WrongPage

_DRAFT = "draft "  # Starts the names of a draft model's kinds of KV, and that of its inputs.


@dataclass(frozen=True, slots=True)
class CopyVerdict:
    """The result of comparing loaded KV with its source. The outcome is RIGHT only if all loaded KV was compared.

    Attributes:
        first: The first wrong page. Its ``error`` is 0, because digests do not show the size of a difference.
        num_wrong: Number of wrong blocks, with each head counted separately.
        num_tokens: How many of the ``num_loaded`` tokens were compared in all layers.
        num_pages: Number of compared blocks, with each tensor and head counted separately.
        groups: The kinds of KV that were compared.
        gaps: The kinds of KV that were not compared, or only in part.
        has_first_token: Whether the hand-off's first output token was compared.
        wrong_token: That token as it was sent and as it was received, if they differ.
    """

    outcome: Outcome
    reason: str = ""
    first: WrongPage | None = None
    num_wrong: int = 0
    num_tokens: int = 0
    num_loaded: int = 0
    num_pages: int = 0
    groups: tuple[str, ...] = ()
    gaps: tuple[str, ...] = ()
    has_first_token: bool = False
    wrong_token: tuple[int, int] | None = None


class _Source(NamedTuple):
    """A request that may have produced the copied KV. Its first ``num_common`` tokens equal those of the copy's prompt."""

    sketch: Sketch
    num_common: int
    replicas: dict[tuple[Kind, int], list[Replica]]


class _Difference(NamedTuple):
    kind: Kind
    row: int
    copy: Replica
    source: Replica


def compare_copy(copy: Sketch, sources: Sequence[Sketch]) -> CopyVerdict:
    """Compare what a request has loaded with its source.

    Args:
        sources: For a hand-off, the request that sent it. For a store, the requests that may have written the prefix.
    """
    if not copy.num_loaded:
        return CopyVerdict(Outcome.UNTESTED, "the instance has loaded no KV")
    if copy.source not in (HANDOFF, STORE):
        return CopyVerdict(Outcome.UNTESTED, f"the KV came from {copy.source}", num_loaded=copy.num_loaded)
    is_handoff = copy.source == HANDOFF
    if is_handoff and copy.transfer_id:
        sources = [each for each in sources if each.transfer_id in ("", copy.transfer_id)]
    if not copy.digests or not any(each.digests for each in sources):
        why = "the copy or its source has no digests" if sources else "the source of the copy was not audited"
        return CopyVerdict(Outcome.UNTESTED, why, num_loaded=copy.num_loaded)
    # An audited request that reports no tokens has ended early, and may have written any prefix to the store.
    knows_sources = is_handoff or all(each.tokens for each in sources)
    verdict = _Comparison(copy, sources, knows_sources=knows_sources).run()
    return _compare_first_token(verdict, copy, sources[-1]) if is_handoff else verdict


def _compare_first_token(verdict: CopyVerdict, copy: Sketch, source: Sketch) -> CopyVerdict:
    if not (copy.is_first_token_received and copy.output_tokens):
        return verdict
    received = copy.output_tokens[0]
    if source.output_tokens[:1] == (received,):
        return replace(verdict, has_first_token=True)
    if source.output_tokens and source.tokens == copy.tokens and not source.is_repeated:
        why = verdict.reason if verdict.first else "the first output token is not the one that the prefill instance sampled"
        tokens = (source.output_tokens[0], received)
        return replace(verdict, outcome=Outcome.WRONG, reason=why, has_first_token=True, wrong_token=tokens)
    return _add_gaps(verdict, ["the first output token"])


def _add_gaps(verdict: CopyVerdict, added: Sequence[str]) -> CopyVerdict:
    gaps = (*verdict.gaps, *added)
    if not gaps or verdict.outcome is Outcome.WRONG:
        return replace(verdict, gaps=gaps)
    return replace(verdict, outcome=Outcome.UNTESTED, reason=f"the source of {', '.join(gaps)} is not known", gaps=gaps)


class _Comparison:
    def __init__(self, copy: Sketch, sources: Sequence[Sketch], *, knows_sources: bool) -> None:
        self._copy = copy
        self._is_handoff = copy.source == HANDOFF
        self._knows_sources = knows_sources
        self._loaded = range(copy.num_cached, min(copy.num_cached + copy.num_loaded, len(copy.tokens)))
        self._sources = []
        for each in sources:
            if num_common := _count_common(copy.tokens, each.tokens + each.output_tokens):
                held = (digests for digests in each.digests if not digests.is_arrival)
                self._sources.append(_Source(each, num_common, list_replicas(held)))
        self._missed: dict[str, Mask] = {}  # For each kind of KV, a mask of the tokens that were not compared.
        self._num_pages = Counter[str]()
        self._num_wrong = 0
        self._differences: list[_Difference] = []

    def run(self) -> CopyVerdict:
        for (kind, _), replicas in list_replicas(self._copy.digests).items():
            if self._was_copied(kind):
                for replica in replicas:
                    self._compare(kind, replica, len(replicas))
        groups = tuple(+self._num_pages)
        num_missed = int(np.any(list(self._missed.values()), axis=0).sum())
        verdict = CopyVerdict(
            Outcome.RIGHT,
            num_wrong=self._num_wrong,
            num_tokens=len(self._loaded) - num_missed if groups else 0,
            num_loaded=self._copy.num_loaded,
            num_pages=self._num_pages.total(),
            groups=groups,
        )
        if self._differences:
            first = min(self._differences, key=lambda each: each.row * each.kind.row_tokens)
            why = f"{first.kind.group}: token {first.row * first.kind.row_tokens} differs from its source"
            verdict = replace(verdict, outcome=Outcome.WRONG, reason=why, first=_locate(first, self._copy.engine.block_tokens))
        gaps = [f"{group} ({missed.sum()} of {len(self._loaded)} tokens)" for group, missed in self._missed.items()]
        return _add_gaps(verdict, gaps if gaps or groups else ["the loaded KV"])

    def _was_copied(self, kind: Kind) -> bool:
        if not self._is_handoff:
            return kind.is_stored
        if not kind.group.startswith(_DRAFT):
            return True
        # A prefill instance without a draft model sends nothing for that of the decode instance.
        sent = chain.from_iterable(source.replicas for source in self._sources)
        return any(each.group.startswith(_DRAFT) for each, _ in sent)

    def _compare(self, kind: Kind, replica: Replica, num_replicas: int) -> None:
        rows = self._find_copied(kind, replica)
        values, is_held = replica.sum_layers(rows)
        starts = np.arange(rows.start, rows.stop) * kind.row_tokens
        ends = np.minimum(starts + kind.row_tokens, self._loaded.stop)
        is_equal = np.zeros(len(rows), bool)
        is_doubtful = (starts < self._loaded.start) | (not self._knows_sources)
        # Marks the KV rows on which the possible sources disagree. Such a row's layers may come from several sources.
        is_ambiguous = np.zeros_like(is_equal)
        expected = np.zeros_like(values)
        # For each KV row, the index in ``originals`` of a source replica that the row must equal, or -1.
        witnesses = np.full(len(rows), -1)
        originals: list[Replica] = []
        for source in self._sources:
            is_possible, is_writer, is_final = self._classify(source, starts, ends)
            theirs = [each for each in source.replicas.get((kind, replica.head), ()) if each.names == replica.names]
            if not theirs:
                is_doubtful |= is_writer
            for original in theirs:
                sums, is_known = original.sum_layers(rows)
                is_equal |= is_possible & is_known & (sums == values)
                is_certain = is_writer & is_known & is_final
                is_doubtful |= is_writer & ~is_certain
                if not (self._is_handoff and len(theirs) == num_replicas):
                    is_ambiguous |= is_certain & (witnesses >= 0) & (sums != expected)
                expected[is_certain] = sums[is_certain]
                witnesses[is_certain] = len(originals)
                originals.append(original)
        is_wrong = is_held & (witnesses >= 0) & ~is_equal & ~is_doubtful
        # Healthy replicas of a ring buffer or of a last block can differ in their unused bytes.
        if rows and is_wrong[-1] and is_ambiguous[-1]:
            is_ambiguous[-1] = not _has_foreign_layer(replica, originals, rows[-1])
        is_wrong &= ~is_ambiguous
        is_compared = is_wrong | (is_held & is_equal)
        blocks = starts // self._copy.engine.block_tokens
        self._num_pages[kind.group] += len(np.unique(blocks[is_compared])) * len(replica.names)
        self._num_wrong += len(np.unique(blocks[is_wrong]))
        self._note_missed(kind, rows, (is_held | kind.is_state) & ~is_compared)
        if is_wrong.any():
            index = int(is_wrong.argmax())
            self._differences.append(_Difference(kind, rows[index], replica, originals[witnesses[index]]))

    def _find_copied(self, kind: Kind, replica: Replica) -> range:
        """Return the KV rows that the instance has loaded.

        A partial row that the instance goes on to fill counts only if it was hashed on arrival.
        """
        if kind.is_state:
            return self._loaded[-1:]
        stop, num_left = divmod(self._loaded.stop, kind.row_tokens)
        if num_left and self._is_handoff and any(each.is_arrival for each in replica.find(stop)):
            stop += 1
        return range(self._loaded.start // kind.row_tokens, stop)

    def _classify(self, source: _Source, starts: np.ndarray, ends: np.ndarray) -> tuple[Mask, Mask, Mask]:
        """Return three masks of KV rows: those that ``source`` may have supplied, those it wrote, and those it never rewrote."""
        sketch = source.sketch
        is_possible = ends <= source.num_common
        is_final = np.full(len(ends), not sketch.is_repeated)
        if self._is_handoff:
            return is_possible, is_possible, is_final
        # KV that the source request itself read from the store may be corrupt in the same way, so it proves nothing.
        if sketch.source == STORE:
            is_possible &= (starts < sketch.num_cached) | (ends > sketch.num_cached + sketch.num_loaded)
        # The last output token has no KV, and a speculative draft model rewrites the KV of the tokens before it.
        num_computed = len(sketch.tokens) + max(0, len(sketch.output_tokens) - 1)
        is_final &= ends <= num_computed - max(0, sketch.num_draft_tokens - 1)
        return is_possible, is_possible & (ends > sketch.num_cached), is_final

    def _note_missed(self, kind: Kind, rows: range, is_missed: Mask) -> None:
        if is_missed.any():
            missed = self._missed.setdefault(kind.group, np.zeros(len(self._loaded), bool))
            missed |= kind.is_state  # A recurrent state covers all tokens, so skipping it leaves all of them unchecked.
            token_rows = np.arange(self._loaded.start, self._loaded.stop) // kind.row_tokens
            missed |= np.isin(token_rows, rows.start + np.flatnonzero(is_missed))


def _count_common(ours: Sequence[int], theirs: Sequence[int]) -> int:
    pairs = enumerate(zip(ours, theirs, strict=False))
    return next((index for index, (one, other) in pairs if one != other), min(len(ours), len(theirs)))


def _has_foreign_layer(copy: Replica, originals: Sequence[Replica], row: int) -> bool:
    """Return whether there is a layer in which a copied KV row is known to differ from all of its possible sources."""
    found = [each.find(row) for each in (copy, *originals)]
    if not all({row, row + 1} <= set(each.edges) for each in chain.from_iterable(found)):
        return False
    ours, *theirs = (_sum_rows(each, copy.head, range(row, row + 1)) for each in found)
    return any(all((ours[name] - each[name]) % 2**32 for each in theirs) for name in ours)


def _locate(difference: _Difference, block_tokens: int) -> WrongPage:
    """Find the rank and the first layer in which a copied KV row differs from its source."""
    kind, row, copy, _ = difference
    name = _find_wrong_layer(difference)
    holders = [each for each in copy.find(row) if name is None or name in each.names]
    holder = max(holders, key=lambda each: each.by_row[row - each.rows.start, copy.head - each.first_head] != 0)
    head = copy.head - holder.first_head
    span = int(np.searchsorted(holder.edges, row, "right")) - 1
    is_zero = name is not None and not holder.by_layer[holder.names.index(name), span, head]
    layer, tensor = name or (f"a layer of {kind.group}", "state" if kind.is_state else "pages")
    block = row * kind.row_tokens // block_tokens
    no_values = np.zeros((1, 0, NUM_PROJECTIONS + 1), np.float32)
    part = Part(layer, tensor, holder.rank, holder.first_head, block_tokens, (block,), no_values)
    return WrongPage(part, block, head, 0.0, is_zero)


def _find_wrong_layer(difference: _Difference) -> Name | None:
    """Return the first layer in which a copied KV row differs from its source, or None if the digests do not show it.

    Per-layer digests cover spans of rows, so this compares the shortest span around the row that both sides have.
    """
    _, row, copy, source = difference
    ours = copy.find(row)
    theirs = source.find(row)
    edges = set.intersection(*(set(each.edges) for each in ours + theirs))
    if not edges or not min(edges) <= row < max(edges):
        return None
    span = range(max(edge for edge in edges if edge <= row), min(edge for edge in edges if edge > row))
    sums = _sum_rows(ours, copy.head, span)
    expected = _sum_rows(theirs, copy.head, span)
    wrong = [name for name in sums if (sums[name] - expected[name]) % 2**32]
    earlier = range(span.start, row)
    if len(wrong) > 1 and (copy.sum_layers(earlier)[0] != source.sum_layers(earlier)[0]).any():
        # The digested span starts with tokens that the instance computed itself, so a difference does not identify the layer.
        return None
    return min(wrong, key=lambda name: re.sub("[0-9]+", lambda digits: digits[0].zfill(6), name[0]), default=None)


def _sum_rows(digests: Sequence[Digests], head: int, rows: range) -> Counter[Name]:
    sums = Counter[Name]()
    for each in digests:
        spans = each.by_layer[:, each.edges.index(rows.start) : each.edges.index(rows.stop), head - each.first_head]
        sums.update(dict(zip(each.names, spans.sum(1).tolist(), strict=True)))
    return sums
