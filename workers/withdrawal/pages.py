"""Searches cached KV for NaN and infinity, which proves that it is bad whichever request has asked."""

from __future__ import annotations

from collections.abc import Callable

import torch

_BATCH_BYTES = 8 << 20  # A batch needs several times its size in free device memory.


def flag_non_finite(read: Callable[[torch.Tensor], torch.Tensor], ids: torch.Tensor, row_bytes: int) -> list[bool]:
    """Return whether each of the cache's rows ``ids`` has such a value. This waits for the device.

    ``read`` returns the float32 values of some rows, each of which takes ``row_bytes`` in the cache.
    """
    batches = torch.split(ids, max(1, _BATCH_BYTES // row_bytes))
    is_finite = torch.cat([read(batch).flatten(1).isfinite().all(1) for batch in batches])
    return is_finite.logical_not().tolist()
