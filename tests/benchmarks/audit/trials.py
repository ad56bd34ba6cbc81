"""Plants faults in a prompt's sketches, and judges them and the healthy ones by the router's rule."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import permutations
from typing import TYPE_CHECKING

from kvferry.common.protocol.sketches import Outcome, Part, Verdict
from kvferry.router.audit.noise import choose_rounding
from kvferry.router.audit.rule import Comparison

if TYPE_CHECKING:
    from tests.benchmarks.audit.samples import Sample

SETTINGS = {
    "bfloat16": {"dtype": "bfloat16"},
    "fp8-kv": {"dtype": "bfloat16", "cache_dtype": "fp8"},
    "fp8": {"dtype": "bfloat16", "cache_dtype": "fp8", "quantization": "fp8"},
}
"""What an engine reports about itself at each precision."""

_WRONG_SCALE = 1.08
_INSTANCES = ((0, 1), (2, 3))  # Each has two of a sample's healthy computations.

Parts = Sequence[Part]


@dataclass
class Trials:
    """The verdicts at one precision.

    Attributes:
        model_details: What an engine would report about the model.
        costs: For each healthy comparison, the prompt's tokens and how often it was recomputed.
    """

    precision: str
    model_details: dict[str, str]
    num_prompts: int = 0
    healthy: list[Verdict] = field(default_factory=list)
    faulty: dict[str, list[Verdict]] = field(default_factory=dict)
    costs: list[tuple[int, int]] = field(default_factory=list)
    _rng: random.Random = field(default_factory=lambda: random.Random(0))

    def add(self, sample: Sample) -> None:
        self.num_prompts += 1
        self._judge_healthy(sample)
        for source, reference in permutations(_INSTANCES):
            references = [sample.healthy[index] for index in reference]
            witnesses = [sample.healthy[index] for index in source]
            for name, served in _plant_faults(sample, witnesses[1], self._rng):
                self.faulty.setdefault(name, []).append(self._judge(served, references, witnesses)[0])
            # Such an instance makes the same mistake again when it is the witness.
            for name, served in (("stale weights", sample.other_weights), ("other adapter", sample.adapter)):
                self.faulty.setdefault(name, []).append(self._judge(served, references, [served])[0])

    def _judge_healthy(self, sample: Sample) -> None:
        """Compare each computation with each other one. None serves as its own reference or witness."""
        for served, first in permutations(range(len(sample.healthy)), 2):
            own, other = _INSTANCES if first in _INSTANCES[0] else _INSTANCES[::-1]
            # Where the instance has no other computation, its second recomputation equals the first, and shows no noise.
            second = next((index for index in own if index not in (served, first)), first)
            references = [sample.healthy[first], sample.healthy[second]]
            witnesses = [sample.healthy[index] for index in other if index != served]
            verdict, num_recomputations = self._judge(sample.healthy[served], references, witnesses)
            self.healthy.append(verdict)
            self.costs.append((sample.num_tokens, num_recomputations))

    def _judge(self, served: Parts, references: Sequence[Parts], witnesses: Sequence[Parts]) -> tuple[Verdict, int]:
        comparison = Comparison(served, choose_rounding(SETTINGS[self.precision] | self.model_details), 0)
        num_used = 0
        for parts in (*references, *witnesses):
            if comparison.is_settled:
                break
            add = comparison.add_reference if num_used < len(references) else comparison.add_witness
            add(parts)
            num_used += 1
        return comparison.verdict, num_used


def count_outcomes(verdicts: Sequence[Verdict]) -> Counter[Outcome]:
    return Counter(each.outcome for each in verdicts)


def _plant_faults(sample: Sample, healthy: Parts, rng: random.Random) -> Iterator[tuple[str, Parts]]:
    """Yield the sketch with each fault. Projections are linear, so this equals planting the fault in the KV."""
    paged = [part for part in healthy if not part.is_state]
    chosen = rng.choice(paged)
    full_blocks = range(sample.num_tokens // chosen.block_tokens)
    block = rng.choice([each for each in full_blocks if each not in sample.shared_blocks])
    head = rng.randrange(chosen.values.shape[1])
    layer = [part for part in paged if part.layer == chosen.layer]
    yield "foreign block", _splice(healthy, sample.other_prompt, paged, block, slice(None))
    yield "foreign page", _splice(healthy, sample.other_prompt, layer, block, slice(head, head + 1))
    if sample.shared_blocks:
        yield "stale block", _splice(healthy, sample.other_prompt, paged, rng.choice(sample.shared_blocks), slice(None))
    scaled = [replace(part, values=part.values * _WRONG_SCALE) if part.tensor == chosen.tensor else part for part in healthy]
    yield "wrong scale", scaled
    if sample.advanced:  # Only the last state, because a convolution's would make the fault obvious.
        advanced = {(part.layer, part.tensor): part for part in sample.advanced if part.tensor == sample.advanced[-1].tensor}
        yield "token applied twice", [advanced.get((part.layer, part.tensor), part) for part in healthy]


def _splice(healthy: Parts, other: Parts, damaged: Parts, block: int, heads: slice) -> Parts:
    """Return ``healthy``, with some pages of its ``damaged`` parts taken from another sketch."""
    parts = []
    for ours, theirs in zip(healthy, other, strict=True):
        values = ours.values.copy()
        if ours in damaged:
            values[block, heads] = theirs.values[block, heads]
        parts.append(replace(ours, values=values))
    return parts
