"""Patches and describes the scheduler of a plain server, which has no ``--disaggregation-mode`` and so no transfer backend."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from sglang.srt.managers.scheduler import Scheduler
from sglang.srt.runtime_context import get_spec

from kvferry.workers.engine_check import intercept


@dataclass(frozen=True, slots=True)
class Pools:
    """A plain scheduler's KV pools, under the names that they have in SGLang's hand-off queues."""

    scheduler: Any
    token_to_kv_pool: Any
    draft_token_to_kv_pool: Any
    draft_kv_ring: Any
    corrector_context: Any
    is_mla_backend: bool
    metadata_buffers: None = None


def observe_schedulers(callback: Callable[[Any], None]) -> None:
    """Call ``callback`` with each new plain scheduler, at the point where any other creates its transfer backend."""

    def initialize(original: Callable[..., None], scheduler: Any, /, *args: Any, **kwargs: Any) -> None:
        original(scheduler, *args, **kwargs)
        if is_plain(scheduler):
            callback(scheduler)

    intercept(Scheduler, "init_disaggregation", initialize)


def is_plain(scheduler: Any) -> bool:
    return bool(scheduler.disaggregation_mode.value == "null")


def find_pools(scheduler: Any) -> Pools:
    from sglang.srt.disaggregation.utils import is_mla_backend

    target = scheduler.token_to_kv_pool_allocator.get_kvcache()
    drafter = scheduler.draft_worker
    if drafter is None:
        return Pools(scheduler, target, None, None, None, is_mla_backend(target))
    has_ring = get_spec().speculative_dflash_draft_kv_ring
    return Pools(
        scheduler,
        target,
        draft_token_to_kv_pool=None if has_ring else drafter.primary_draft_kv_pool,
        draft_kv_ring=drafter.draft_kv_ring if has_ring else None,
        corrector_context=getattr(drafter, "corrector_context", None),
        is_mla_backend=is_mla_backend(target),
    )


def find_store_socket_dir(scheduler: Any) -> str | None:
    """Return the ``socket_dir`` in the configuration of HiCache's storage backend, if it has one."""
    if not scheduler.enable_hicache_storage:
        return None
    settings = scheduler.tree_cache.cache_controller.storage_config.extra_config or {}
    return str(settings["socket_dir"]) if settings.get("socket_dir") else None


def list_completed_prompts(batch: Any) -> list[Any]:
    """Return the requests of a batch whose prompts its step completes."""
    return [each for each in list_prefills(batch) if each is not batch.chunked_req]


def list_prefills(batch: Any) -> list[Any]:
    """Return the requests of which a batch computes the prompt, or a chunk of it. A mixed batch decodes the others."""
    if not batch.forward_mode.is_extend():
        return []
    decoding = set(batch.decoding_reqs or ())
    return [each for each in batch.reqs if each not in decoding]
