"""Decides whether KV can be handed off between ranks whose fingerprints differ only in sharding or block size. Pure.

A vLLM fingerprint names the rank's shard and block size, because block keys must distinguish them. A hand-off takes both from the
layouts instead, unless the bytes of a page are arranged in a way that the layout does not describe.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace

from kvferry.common.protocol.attention_backends import PageKind, classify_pages
from kvferry.keys import Fingerprint, fingerprint_differences
from kvferry.layout import Axis, FieldDifference, Layout

NO_DRAFTER = "no draft model"
DRAFTER_HINT = "A draft model's KV is handed off too, so give both sides the same speculative decoding settings."

_BLOCK_SIZE_FLAG = "--block-size"
_BLOCK_SIZE = re.compile(r", (\d+) tokens a block")
_HEADS = re.compile(r", heads \d+ to \d+ of \d+")
_LAYERS = re.compile(r", layers \d+ to \d+ of \d+")
_UNPACKED = ", vLLM's, plain, "
_BACKENDS = re.compile(r", --attention-backend ([^,]+)")
_NEEDS_WHOLE_BLOCKS = (", --attention-backend ", ", layers in ", ", opaque pages ")
_EQUAL_TP_HINT = "Use the same --tensor-parallel-size on both sides, because one of them cannot reshard this KV cache."
_SPLIT_BLOCKS_HINT = (
    "Use the same --attention-backend, KV layout and draft model on both sides. "
    "If only one side's backend splits its blocks, as FlashInfer can, use --block-size 64 on both."
)
_HINTS = {
    "--decode-context-parallel-size": "Set --cp-kv-cache-interleave-size to the block size, or use equal sizes on both sides.",
    "reshard": 'Use the same --block-size on both sides, and set "reshard" on both or on neither.',
    # This trait also differs at equal sizes, if only one side's backend splits its blocks.
    "--tensor-parallel-size": f"{_EQUAL_TP_HINT} They also need the same --attention-backend and KV layout.",
    "opaque pages": 'Use the same attention backend, draft model, KV layout and state layout on both sides, also with "reshard".',
    "cache groups ": "Use the same draft model, cache dtypes and, if it is named, TP size on both sides.",
    "layers in ": "Use the same --speculative-config and --disable-hybrid-kv-cache-manager on both sides.",
    "heads ": _EQUAL_TP_HINT,
}


def find_handoff_differences(ours: Fingerprint, theirs: Fingerprint) -> list[FieldDifference]:
    """Return the differences between two fingerprints that prevent a hand-off."""
    found = [*map(_shorten_traits, fingerprint_differences(strip_placement(ours), strip_placement(theirs)))]
    here = _BLOCK_SIZE.search(ours.dtype)
    there = _BLOCK_SIZE.search(theirs.dtype)
    if here and there and here[1] != there[1] and not (has_token_rows(ours) and has_token_rows(theirs)):
        found.insert(0, FieldDifference(_BLOCK_SIZE_FLAG, here[1], there[1]))
    return found


def _shorten_traits(difference: FieldDifference) -> FieldDifference:
    """Reduce a difference in the dtype of vLLM fingerprints, which lists all traits of the KV, to the traits that differ."""
    ours = difference.ours.split(", ")
    theirs = difference.theirs.split(", ")
    if difference.field != "dtype" or not ours[1:2] == theirs[1:2] == ["vLLM's"]:
        return difference
    if ours[0] != theirs[0]:  # Report only the dtype, because other differences, such as the kernels' packing, follow from it.
        return FieldDifference("--dtype", ours[0], theirs[0])
    here, there = (", ".join(each for each in one if each not in other) for one, other in ((ours, theirs), (theirs, ours)))
    return FieldDifference("KV format", here or "the default", there or "the default") if here or there else difference


def find_causes(found: list[FieldDifference], ours: Sequence[str], theirs: Sequence[str]) -> list[FieldDifference]:
    """Return the differences between two workers' ``kv_settings`` that may have caused those in ``found``."""
    if all(each.field in ("model", "revision", "weight_version") for each in found):
        return []
    here = dict(each.partition("=")[::2] for each in ours)
    there = dict(each.partition("=")[::2] for each in theirs)
    return [FieldDifference(flag, value, there[flag]) for flag, value in here.items() if there.get(flag, value) != value]


def suggest_fix(found: list[FieldDifference], default: str) -> str:
    """Return a hint for the non-empty result of :func:`find_handoff_differences`."""
    if found[0].field == _BLOCK_SIZE_FLAG:
        return f"Use the same {_BLOCK_SIZE_FLAG} on both sides, because this KV format can be copied only in whole blocks."
    differing = {clause for each in found for clause in set(each.ours.split(", ")) ^ set(each.theirs.split(", "))}
    num_opaque = sum(clause.startswith("opaque pages") for clause in differing)
    if num_opaque == 1 and not any(clause.startswith(("reshard", "layers in ", "--kv-cache-dtype")) for clause in differing):
        return _SPLIT_BLOCKS_HINT
    hints = [hint for start, hint in _HINTS.items() if any(clause.startswith(start) for clause in differing)]
    flags = sorted(each.partition(" ")[0] for each in (*differing, *(each.field for each in found)) if each.startswith("--"))
    return hints[0] if hints else f"Use the same {flags[0]} on both sides." if flags else default


def with_token_order(layout: Layout, fingerprint: Fingerprint) -> Layout:
    """Return the layout to use for copying parts of blocks.

    vLLM ranks announce that a head's keys precede its values, although unpacked pages interleave them by token. For whole blocks
    the order is irrelevant, but it must be the one that version 0.1 announces.
    """
    return order_by_token(layout) if has_token_rows(fingerprint) else layout


def order_by_token(layout: Layout) -> Layout:
    """Return ``layout`` with each token's keys and values side by side."""
    return replace(layout, order=(*(axis for axis in layout.order if axis is not Axis.TENSOR), Axis.TENSOR))


def has_token_rows(fingerprint: Fingerprint) -> bool:
    """Return whether vLLM's pages interleave keys and values by token, whatever their layout says."""
    return _UNPACKED in fingerprint.dtype and not any(trait in fingerprint.dtype for trait in _NEEDS_WHOLE_BLOCKS)


def strip_placement(fingerprint: Fingerprint) -> Fingerprint:
    """Return the fingerprint without its block size, and without its shard if the layout describes that."""
    traits = _LAYERS.sub("", _BLOCK_SIZE.sub("", fingerprint.dtype))
    if named := _BACKENDS.search(traits):
        backends = named[1].split()
        if PageKind.OPAQUE in classify_pages(backends):
            return replace(fingerprint, dtype=traits)
        # Their order follows that of the cache's allocations, which HiSparse changes.
        traits = traits.replace(named[1], " ".join(sorted(backends)))
    return replace(fingerprint, dtype=_HEADS.sub("", traits))
