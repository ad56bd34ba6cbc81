"""Patches and describes the scheduler of a plain server, which has no ``--disaggregation-mode`` and so no transfer backend."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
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


def list_buffers(pools: Pools) -> Any:
    """Return the ``KVArgs`` in which SGLang would list the KV and state buffers for a transfer backend."""
    from sglang.srt.disaggregation import utils
    from sglang.srt.disaggregation.base.conn import KVArgs
    from sglang.srt.mem_cache.static_kv_storage import kv_storage_of

    scheduler = pools.scheduler
    draft = pools.draft_token_to_kv_pool
    num_layers = scheduler.model_config.num_hidden_layers
    storage = kv_storage_of(
        scheduler.req_to_token_pool,
        scheduler.token_to_kv_pool_allocator,
        draft_token_to_kv_pool=draft,
        num_hidden_layers=num_layers,
    )
    addresses, sizes, page_sizes = utils.get_kv_transfer_buf_infos(storage)
    draft_addresses, draft_sizes, draft_page_sizes = ([], [], []) if draft is None else draft.get_contiguous_buf_infos()

    args = KVArgs()
    args.page_size = pools.token_to_kv_pool.page_size
    args.kv_data_ptrs = [*addresses, *draft_addresses]
    args.kv_data_lens = [*sizes, *draft_sizes]
    args.kv_item_lens = [*page_sizes, *draft_page_sizes]
    args.num_draft_entries = len(draft_addresses)
    args.kv_layer_ids = utils.build_kv_layer_ids(
        token_to_kv_pool=pools.token_to_kv_pool,
        draft_token_to_kv_pool=draft,
        num_draft_entries=args.num_draft_entries,
        num_hidden_layers=num_layers,
        storage=storage,
    )
    utils.setup_state_kv_args(
        args,
        storage,
        draft,
        num_layers,
        window_tails=storage.retained_window_lengths(),
        draft_kv_ring=pools.draft_kv_ring,
        corrector_context=pools.corrector_context,
    )
    return args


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


def avoid_overlap(scheduler: Any, is_wanted: Callable[[Any], bool]) -> None:
    """Process the prefill of a request that ``is_wanted`` before the next step starts, which would advance its states."""
    intercept(scheduler, "should_process_last_batch_early", partial(_is_due_early, is_wanted))


def _is_due_early(is_wanted: Callable[[Any], bool], original: Callable[[Any], bool], /, last_batch: Any) -> bool:
    if original(last_batch):
        return True
    return last_batch is not None and any(map(is_wanted, list_completed_prompts(last_batch)))
