"""Decides whether a prompt's KV is what a recomputation gives, apart from rounding. Pure.

One instance is the *reference*. If the KV differs from its first recomputation, it computes the prompt again in other chunks,
and so does a *witness*: the instance that the KV came from, or another. Their distances are the noise. A witness that is itself
too far from the reference is left out, because its fault would pass for noise. If the witness's pages cannot be compared, the
noise between two instances is estimated from the reference's own.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import reduce
from itertools import combinations

import numpy as np

from kvferry.common.protocol.sketches import Floats, Outcome, Part, Verdict, WrongPage
from kvferry.router.audit.differences import Difference, Stack, build_stacks, group_parts, measure_difference, order_layer
from kvferry.router.audit.limits import check_blocks, check_layers, check_pages, check_scale, find_early_layers
from kvferry.router.audit.noise import ROUNDING_FP8, Noise, estimate_noise, predict_noise, widen_noise

_MAX_STRAY_SCORE = 2.0
_MAX_STRAY_LAYERS = 3
_MAX_NOISE_FACTOR = 3.0  # times the noise of FP8, in the early layers


class _Evidence:
    """The tests of one stack. A page counts with its distance from the nearest recomputation."""

    def __init__(self, stack: Stack, values: Floats, recomputed: Sequence[Floats], noise: Noise) -> None:
        difference = reduce(_choose_nearer, (measure_difference(values, each) for each in recomputed))
        self.stack = stack
        self.errors = difference.errors
        self.blocks = check_blocks(stack, difference, noise)
        self.layers = check_layers(stack, difference, noise)
        self.pages = check_pages(stack, difference, noise)
        self.scale = check_scale(difference, noise)
        self.scores = np.max([each.scores for each in (self.blocks, self.layers, self.pages, self.scale)], axis=0)
        self.is_too_noisy = _is_too_noisy(stack, noise)

    def has_more_than_stray_pages(self) -> bool:
        """Return whether any test fails, apart from pages somewhat over their limit in a few layers of a few blocks."""
        heads = np.quantile(self.pages.scores, 0.5, axis=1, method="lower")
        scores = (self.blocks.scores, self.layers.scores, self.scale.scores, heads, self.pages.scores / _MAX_STRAY_SCORE)
        num_layers = int((self.pages.scores > 1).any(axis=2).sum(axis=0).max())
        return num_layers > _MAX_STRAY_LAYERS or any(each.max() > 1 for each in scores)

    def list_first_pages(self) -> list[WrongPage]:
        """Return the first wrong page of each layer that has one."""
        pages = []
        for layer in np.flatnonzero((self.scores > 1).any(axis=(1, 2))):
            row, column = np.argwhere(self.scores[layer] > 1)[0]
            part, head = self.stack.locate_head(int(layer), int(column))
            is_zero = not self.stack.values[layer, row, column, -1]
            pages.append(WrongPage(part, self.stack.blocks[row], head, float(self.errors[layer, row, column]), is_zero))
        return pages


class Comparison:
    """Compares a served prompt with more and more recomputations, for as long as :attr:`is_settled` is false.

    Args:
        rounding: See :func:`~kvferry.router.audit.noise.choose_rounding`.
        num_reused: Number of leading tokens whose KV the instance took from a cache or received.

    Attributes:
        is_witness_wrong: Whether the witness and the reference compute different KV.
    """

    def __init__(self, served: Sequence[Part], rounding: float, num_reused: int) -> None:
        self.verdict = Verdict(Outcome.UNTESTED, reason="the prompt was not recomputed")
        self.is_settled = False
        self.is_witness_wrong = False
        self._served = group_parts(served)
        self._rounding = rounding
        self._num_reused = num_reused
        self._skipped: tuple[str, ...] = ()
        self._widens_noise = False
        self._references: dict[Stack, list[Floats]] = {}
        self._witnesses: dict[Stack, list[Floats]] = {}

    def add_reference(self, parts: Sequence[Part]) -> None:
        """Judge again, with one more recomputation by the reference instance."""
        tensors = group_parts(parts)
        if not self._references:
            stacks, unmatched = build_stacks(self._served, tensors)
            self._skipped = tuple(sorted({f"{key.tensor} of some layers" for key in unmatched}))
            self._references = {stack: [] for stack in stacks}
        if not self._references:
            self._abandon("the sketches have no page in common")
            return
        for stack, references in self._references.items():
            if (values := stack.align(tensors)) is None:
                self._abandon("the engine computes NaNs, infinities or incomplete KV for this prompt even without a cache")
                return
            references.append(values)
        self._judge()

    def add_witness(self, parts: Sequence[Part]) -> bool:
        """Judge again, with one more recomputation by the witness. Return False if its pages have another shape."""
        tensors = group_parts(parts)
        for stack in self._references:
            if (values := stack.align(tensors)) is not None:
                self._witnesses.setdefault(stack, []).append(values)
        self.is_witness_wrong = any(map(self._does_witness_differ, self._witnesses))
        self._judge()
        return bool(self._witnesses)

    def drop_witness(self) -> None:
        """Allow for the noise between two instances from now on, if the reference may not have computed all the KV itself."""
        self._widens_noise = self._num_reused > 0 and not self._witnesses

    def _abandon(self, reason: str) -> None:
        self.verdict = Verdict(Outcome.UNTESTED, reason=reason)
        self.is_settled = True

    def _does_witness_differ(self, stack: Stack) -> bool:
        """Test the witness against the reference, with only the noise within each of the two."""
        references = self._references[stack]
        witnesses = self._witnesses[stack]
        noise = estimate_noise(stack, self._rounding, [*combinations(references, 2), *combinations(witnesses, 2)])
        reference_noise = estimate_noise(stack, self._rounding, list(combinations(references, 2)))
        if _is_too_noisy(stack, noise) and not _is_too_noisy(stack, reference_noise):
            return True  # The witness contradicts itself, as it does if its fault depends on how a prompt is chunked.
        noise = widen_noise(stack, noise)
        return any(_Evidence(stack, each, references, noise).has_more_than_stray_pages() for each in witnesses)

    def _weigh(self, stack: Stack) -> _Evidence:
        witnesses = [] if self.is_witness_wrong else self._witnesses.get(stack, [])
        recomputed = self._references[stack] + witnesses
        noise = estimate_noise(stack, self._rounding, list(combinations(recomputed, 2)))
        return _Evidence(stack, stack.values, recomputed, widen_noise(stack, noise) if self._widens_noise else noise)

    def _judge(self) -> None:
        evidence = [self._weigh(stack) for stack in self._references]
        verdict = Verdict(
            Outcome.RIGHT,
            max_error=max(float(each.errors.max()) for each in evidence),
            num_recomputed=sum(each.errors.size for each in evidence),
            min_block_fault=max(each.blocks.limit for each in evidence),
            min_page_fault=max(each.pages.limit for each in evidence),
            min_scale_fault=max(each.scale.limit for each in evidence),
            skipped=self._skipped,
        )
        num_wrong = sum(int((each.scores > 1).sum()) for each in evidence)
        is_confirmed = all(len(each) > 1 for each in self._references.values())
        if any(each.is_too_noisy for each in evidence):
            reason = "two recomputations differ by more than rounding explains, which is too much noise to tell"
            verdict = replace(verdict, outcome=Outcome.UNTESTED, reason=reason)
        elif num_wrong and not is_confirmed:
            verdict = replace(verdict, outcome=Outcome.UNTESTED, reason="a difference was not confirmed")
        elif num_wrong:
            verdict = replace(verdict, outcome=Outcome.WRONG, first=self._find_cause(evidence), num_wrong=num_wrong)
        self.verdict = verdict
        self.is_settled = not num_wrong

    def _find_cause(self, evidence: Sequence[_Evidence]) -> WrongPage:
        """Wrong KV spoils the tokens that are computed from it, but only in later layers."""

        def order(page: WrongPage) -> tuple[int, str, int]:
            is_reused = not page.part.is_state and page.first_token + page.part.block_tokens <= self._num_reused
            return page.first_token if is_reused else self._num_reused, order_layer(page.part.layer), page.first_token

        return min((page for each in evidence for page in each.list_first_pages()), key=order)


def _is_too_noisy(stack: Stack, noise: Noise) -> bool:
    excess = noise.blocks / predict_noise(stack, ROUNDING_FP8)
    return bool(np.median(excess[find_early_layers(stack)], axis=0).max() > _MAX_NOISE_FACTOR)


def _choose_nearer(first: Difference, second: Difference) -> Difference:
    gains = np.where(abs(first.gains) <= abs(second.gains), first.gains, second.gains)
    return Difference(np.minimum(first.errors, second.errors), gains)
