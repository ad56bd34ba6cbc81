"""Measures how far two sketches of the same KV are apart."""

from collections.abc import Iterator, Sequence

import numpy as np

from kvferry.common.protocol.sketches import Floats, Part


def measure_max_error(sketch: Sequence[Part], reference: Sequence[Part]) -> float | None:
    """Return the largest relative error of a page, or None if the sketches have no page in common."""
    return max((float(errors.max()) for _, errors in _measure_errors(sketch, reference)), default=None)


def _measure_errors(sketch: Sequence[Part], reference: Sequence[Part]) -> Iterator[tuple[Part, Floats]]:
    """Yield the errors ``[blocks, heads]`` of each part that the reference has too, however its heads are divided among ranks."""
    heads = {
        (part.layer, part.tensor, part.block_tokens, part.blocks, part.first_head + head): part.values[:, head]
        for part in reference
        for head in range(part.values.shape[1])
    }
    for part in sketch:
        numbers = range(part.first_head, part.first_head + part.values.shape[1])
        keys = [(part.layer, part.tensor, part.block_tokens, part.blocks, number) for number in numbers]
        if not all(key in heads for key in keys):
            continue
        expected = np.stack([heads[key] for key in keys], axis=1)
        is_known = np.isfinite(expected).all(axis=-1)
        norms = np.where(is_known, expected[..., -1], 0)
        # A page with few tokens is measured against a typical one, because single tokens are noisier.
        scale = np.maximum(norms, np.median(norms, axis=0)) + np.finfo(np.float32).tiny
        with np.errstate(all="ignore"):
            distances = np.linalg.norm(part.values[..., :-1] - expected[..., :-1], axis=-1)
            errors = np.maximum(distances, abs(part.values[..., -1] - norms)) / scale
        yield part, np.where(is_known, np.where(np.isnan(errors), np.inf, errors), 0).astype(np.float32)
