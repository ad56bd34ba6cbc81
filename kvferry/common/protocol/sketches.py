"""Sketches of a prompt's KV, and the verdicts on them. Pure.

A sketch has a few random projections of each page and head, and its norm. The distance between two pages' projections estimates
the distance between the pages. Rounding moves a page by a few percent of its norm, and foreign content by about its whole norm.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvferry.common.backports import StrEnum

NUM_PROJECTIONS = 8


Floats = NDArray[np.float32]


@dataclass(frozen=True, slots=True, eq=False)
class Part:
    """One rank's sketch of one tensor of a layer.

    Attributes:
        tensor: "keys", "values", "latent", "pages" if the arrangement is unknown, or "state N" for a recurrent state.
        first_head: The number of its first head. Heads with equal numbers must have equal content in any computation.
        blocks: The positions of the sketched blocks in the prompt.
        values: ``[blocks, heads, NUM_PROJECTIONS + 1]``: the projections, and then the norm.
    """

    layer: str
    tensor: str
    rank: int
    first_head: int
    block_tokens: int
    blocks: tuple[int, ...]
    values: Floats

    @property
    def is_state(self) -> bool:
        return self.tensor.startswith("state")

    def encode(self) -> dict[str, Any]:
        """Return a JSON object. Projections are relative to their norm, which lets them fit into 16 bits."""
        norms = self.values[..., -1:]
        with np.errstate(all="ignore"):
            relative = np.where(norms > 0, self.values[..., :-1] / norms, 0)
        data = norms.astype("<f4").tobytes() + relative.astype("<f2").tobytes()
        place = {"layer": self.layer, "tensor": self.tensor, "rank": self.rank, "first_head": self.first_head}
        return place | {"block_tokens": self.block_tokens, "blocks": list(self.blocks), "data": base64.b64encode(data).decode()}

    @staticmethod
    def decode(fields: Mapping[str, Any]) -> Part:
        """Parse the output of :meth:`encode`. Raises ValueError, KeyError or TypeError if it is malformed."""
        data = base64.b64decode(fields["data"], validate=True)
        blocks = tuple(map(int, fields["blocks"]))
        num_pages = len(data) // (4 + 2 * NUM_PROJECTIONS)
        norms = np.frombuffer(data, "<f4", num_pages).reshape(len(blocks), -1, 1)
        relative = np.frombuffer(data, "<f2", offset=4 * num_pages).reshape(*norms.shape[:2], NUM_PROJECTIONS)
        with np.errstate(all="ignore"):
            values = np.concatenate((relative * norms, norms), axis=-1)
        numbers = (int(fields[name]) for name in ("rank", "first_head", "block_tokens"))
        return Part(str(fields["layer"]), str(fields["tensor"]), next(numbers), next(numbers), next(numbers), blocks, values)


class Outcome(StrEnum):
    RIGHT = "right"
    WRONG = "wrong"
    UNTESTED = "untested"


@dataclass(frozen=True, slots=True)
class WrongPage:
    """A page that differs from the recomputed one.

    Attributes:
        head: Counted within the rank.
        error: The distance, relative to the norm. It is infinite if the page has NaNs or infinities.
    """

    part: Part
    block: int
    head: int
    error: float
    is_zero: bool

    @property
    def first_token(self) -> int:
        return self.block * self.part.block_tokens


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of comparing a prompt's KV with its source or with a recomputation.

    Attributes:
        first: The wrong page that is most likely to have caused the others.
        num_wrong: Number of wrong pages, with each head counted separately.
        num_exact: Number of tokens whose KV was compared bit for bit with their source.
        num_recomputed: Number of pages that were compared with a recomputation.
        min_block_fault: The smallest relative error in all layers of one block that the recomputation would have shown.
        min_page_fault: The same for one head of the noisiest layer.
        min_scale_fault: The same for a factor on all keys or all values.
        skipped: What was not compared.
    """

    outcome: Outcome
    max_error: float = 0.0
    reason: str = ""
    first: WrongPage | None = None
    num_wrong: int = 0
    num_exact: int = 0
    num_recomputed: int = 0
    min_block_fault: float = 0.0
    min_page_fault: float = 0.0
    min_scale_fault: float = 0.0
    skipped: tuple[str, ...] = ()

    def describe_coverage(self) -> str:
        """Say what was compared, and how small a fault would have been seen."""
        clauses = []
        if self.num_exact:
            clauses.append(f"{self.num_exact:,} tokens compared bit for bit")
        if self.num_recomputed:
            limits = f"{self.min_block_fault:.1%} in a block, {self.min_page_fault:.0%} in one head"
            clauses.append(f"{self.num_recomputed:,} pages recomputed (resolves {limits}, {self.min_scale_fault:.1%} in scale)")
        if self.skipped:
            clauses.append(f"not compared: {', '.join(self.skipped)}")
        return "; ".join(clauses)


def combine_verdicts(verdicts: Sequence[Verdict]) -> Verdict:
    """Merge audit verdicts: the first of the worst outcomes, the sums of the counts, and the lowest sensitivity."""
    if not verdicts:
        return Verdict(Outcome.UNTESTED, reason="nothing was compared")
    severities = (Outcome.RIGHT, Outcome.UNTESTED, Outcome.WRONG)
    return replace(
        max(verdicts, key=lambda each: severities.index(each.outcome)),
        max_error=max(each.max_error for each in verdicts),
        num_exact=sum(each.num_exact for each in verdicts),
        num_recomputed=sum(each.num_recomputed for each in verdicts),
        min_block_fault=max(each.min_block_fault for each in verdicts),
        min_page_fault=max(each.min_page_fault for each in verdicts),
        min_scale_fault=max(each.min_scale_fault for each in verdicts),
        skipped=tuple(dict.fromkeys(what for each in verdicts for what in each.skipped)),
    )
