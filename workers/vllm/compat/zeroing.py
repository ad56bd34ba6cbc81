"""Turns on vLLM's zeroing of newly allocated blocks, which it otherwise does only for hybrid caches.

Some attention kernels multiply the unused slots of a block by zero. A freed block with NaNs then spoils the next request that
gets it, and that request's KV enters the prefix cache.
"""

from __future__ import annotations

import logging
from typing import Any

from kvferry.workers.vllm.compat.runtime import require_on_stack

log = logging.getLogger(__name__)

_ATTENTION_MANAGERS = ("FullAttentionManager", "SlidingWindowManager", "ChunkedLocalAttentionManager")


class BlockZeroing:
    """Create this while vLLM creates its scheduler."""

    def __init__(self) -> None:
        self._core = require_on_stack("EngineCore")
        self._scheduler = require_on_stack("Scheduler")
        self._was_tried = False

    def enable(self) -> None:
        """Call this between two steps. Only the first call does anything."""
        if self._was_tried or self._scheduler.needs_kv_cache_zeroing:
            return
        self._was_tried = True
        # Call the class's method, because the patches of the object would take this call for a possible weight update.
        if not all(type(self._core).collective_rpc(self._core, _prepare_rank)):
            return
        self._scheduler.needs_kv_cache_zeroing = True
        for manager in self._scheduler.kv_cache_manager.coordinator.single_type_managers:
            if type(manager).__name__ in _ATTENTION_MANAGERS:
                manager._record_new_block_ids = True
        log.info("zeroing KV blocks before their reuse from now on, because some may hold NaNs")


def follow_cache(worker: Any) -> None:
    """Rebuild the runner's zeroer, if it has one, after the KV cache has moved. It would write to the old addresses."""
    runner = getattr(worker, "model_runner", None)
    if runner is not None and getattr(runner, "kv_block_zeroer", None) is not None:
        runner._init_kv_zero_meta()


def _prepare_rank(worker: Any) -> bool:
    """Return whether the rank can zero blocks. An error would end every engine of the model at once."""
    try:
        worker.model_runner._init_kv_zero_meta()
    except Exception:
        log.exception("cannot zero KV blocks, so restart this instance if it keeps computing NaNs")
        return False
    return True
