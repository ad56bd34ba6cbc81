"""SGLang's HiCache storage backend on the kvferry store.

SGLang's page keys hash the tokens, the cache salt and ``extra_key``, to which kvferry adds a hash of the LoRA adapter. The
store's keys also hash the model, its weight version, the rank's shard and the page format. For a host pool that may hold a draft
model's layers, they hash the draft model too. Any failure is a cache miss. Pages with NaN or infinity are not stored.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Any, NoReturn

from kvferry.common.protocol.features import OptionalFeature
from kvferry.common.protocol.withdrawals import extend_weights
from kvferry.errors import ConfigError, DeadlineExceededError, KvferryError, PeerUnavailableError
from kvferry.workers.client import KVSpec
from kvferry.workers.client.store.parts import PartClient
from kvferry.workers.client.store.sharing import Sharing
from kvferry.workers.engine_check import intercept
from kvferry.workers.features import report_off, report_on
from kvferry.workers.sglang.checks import require_core
from kvferry.workers.sglang.checks.places import Place
from kvferry.workers.sglang.compat.storage import HiCacheStorage, get_parallel, make_lookup_result, protect_routed_experts
from kvferry.workers.sglang.features import get_features
from kvferry.workers.sglang.identity.weights import describe_draft, get_identity, get_kv_cache_dtype
from kvferry.workers.sglang.sidecar.managed import ensure_sidecar
from kvferry.workers.sglang.store.extra_pools import ExtraPool
from kvferry.workers.sglang.store.floats import FloatPages
from kvferry.workers.sglang.store.formats import KVFormat, count_host_ranks, share_by_rank, share_host_pool
from kvferry.workers.sglang.store.host_pool import KVPages, list_pages, view_host_pool
from kvferry.workers.sglang.store.window_ends import find_window_ends

log = logging.getLogger(__name__)

_CALL_SECONDS = 10.0
_ATTACH_SECONDS = 120.0
_ANNOUNCE_SECONDS = 2.0  # The scheduler waits for this.
_UNIDENTIFIED = "\0unidentified"  # A weight version under which nothing is stored.
_KV = "kv"


class KvferryStorage(HiCacheStorage):
    """One rank's HiCache storage backend on the kvferry store. SGLang calls it from its prefetch and backup threads."""

    # Make SGLang have every rank write its pages to the store. For KV that all ranks share, it would otherwise elect one writer
    # for the whole instance. Each host has its own store pool, so the other hosts' pools would stay empty.
    requires_rank_local_backup = True

    def __init__(self, config: Any, _: object = None) -> None:
        if not config.extra_config.get("interface_v1"):
            raise ConfigError('the kvferry HiCache backend needs "interface_v1": 1 in its extra config')
        if config.dcp_size > 1:
            raise ConfigError("the kvferry HiCache backend does not support decode context parallelism")
        protect_routed_experts()
        _start_features()
        self._config = config
        self._identity = get_identity()
        self._num_flushed_updates = self._identity.num_updates
        self._client: PartClient
        self._extras: dict[str, ExtraPool] = {}
        self._floats: dict[str, FloatPages] = {}

    def register_mem_pool_host(self, mem_pool_host: Any) -> None:
        """Register HiCache's main host pool, and attach to the sidecar's store.

        A sidecar that is configured without a store makes the server's start fail. An unreachable sidecar is only reported.
        """
        super().register_mem_pool_host(mem_pool_host)
        model = self._identity.fingerprint
        self._draft = describe_draft()
        # Add the draft model to the store keys only if the pages may hold its layers. Other pages thus keep the keys under which
        # earlier kvferry versions stored them.
        if self._draft and _may_have_draft_layers(mem_pool_host):
            model = replace(model, dtype=f"{model.dtype}, draft {self._draft}")
        self._format = KVFormat(self._config, mem_pool_host, view_host_pool(mem_pool_host), model)
        self._floats[_KV] = FloatPages(mem_pool_host, get_kv_cache_dtype())
        intercept(self.mem_pool_host, "clear", self._flush)
        config = self._config
        num_ranks = count_host_ranks(self._config)
        self._share = share = share_host_pool(config, _KV, mem_pool_host, num_ranks) or share_by_rank(config)
        spec = self._format.build_whole_spec(share)
        is_whole = share.num_ranks > 1 or spec != self._format.build_spec(config.tp_rank, config.tp_size)
        self._client = self._connect(spec, self._format.list_shards(share) if is_whole else None)
        try:
            self._client.lookup_blocks([], timeout=_ATTACH_SECONDS)
        except (PeerUnavailableError, DeadlineExceededError) as error:
            self._report(str(error))
        self._identity.set_observer(self._announce_weights)
        self._announce_weights()

    def register_mem_host_pool_v2(self, host_pool: Any, host_pool_name: Any) -> None:
        if host_pool is self.mem_pool_host:
            return
        require_core(Place.HYBRID_STORE)
        name = str(host_pool_name)
        self._extras[name] = ExtraPool(self._client, self._config, name, host_pool, self._share.num_ranks, self._draft)
        self._floats[name] = FloatPages(host_pool, get_kv_cache_dtype())

    def exists(self, key: str) -> bool:
        return self.batch_exists([key]) == 1

    def batch_exists(self, keys: list[str], extra_info: object = None) -> int:
        return self._count(partial(self._client.read, keys, None, converts=True))

    def batch_get_v1(self, keys: list[str], host_indices: Any, extra_info: object = None) -> list[bool]:
        return self._copy(partial(self._client.read, converts=True), keys, host_indices)

    def batch_set_v1(self, keys: list[str], host_indices: Any, extra_info: object = None) -> list[bool]:
        storable, indices = self._select_storable(_KV, keys, host_indices)
        results = self._copy(partial(self._client.write, share=self._share), storable, indices)
        return results + [False] * (len(keys) - len(storable))

    def batch_exists_v2(self, keys: list[str], pool_transfers: Sequence[Any] | None = None, extra_info: object = None) -> Any:
        """Look up a prefix for a model with several HiCache host pools, such as one for KV and one for recurrent states.

        Return the prefix lengths, in pages, at which every required pool has its data stored, and each pool's longest hit.
        """
        hits = {_KV: self.batch_exists(keys)}
        ends = set(range(1, hits[_KV] + 1))
        for transfer in sorted(pool_transfers or (), key=lambda each: each.hit_policy == "trailing_pages"):
            lookup = partial(self._look_up_extra, transfer.name)
            stored = keys[: hits[_KV]]
            if transfer.hit_policy == "trailing_pages":
                window = max(1, len(transfer.keys or ()))
                found = find_window_ends(stored[: max(ends, default=0)], window, lookup, partial(lookup, skip_objects=True))
            else:
                found = set(range(1, lookup(stored) + 1)) if transfer.hit_policy == "all_pages" else set()
            hits[transfer.name] = max(found, default=0)
            # A host pool with SGLang's hit policy "block_groups" is optional, so its misses do not shorten the usable prefix.
            ends = ends if transfer.hit_policy == "block_groups" else ends & found
        return make_lookup_result(max(ends, default=0), hits, sorted(ends))

    def batch_get_v2(self, transfers: Sequence[Any], extra_info: object = None) -> dict[str, list[bool]]:
        return {each.name: self._copy_extra(each, is_write=False) for each in transfers}

    def batch_set_v2(self, transfers: Sequence[Any], extra_info: object = None) -> dict[str, list[bool]]:
        return {each.name: self._copy_extra(each, is_write=True) for each in transfers}

    def discard_pages(self, keys: Sequence[str], first: int) -> None:
        """Start deleting a prefix's pages from index ``first`` on, in which the scheduler has found NaNs."""
        try:
            self._client.discard(keys, first)
        except KvferryError as error:
            self._report(str(error))

    def clear(self) -> NoReturn:
        raise ConfigError("one instance cannot clear the shared KV store", hint="Set a new weight version instead.")

    def close(self) -> None:
        self._identity.set_observer(None)
        if hasattr(self, "_client"):  # There may be no client, because SGLang also closes a backend whose registration failed.
            self._client.close()

    def _refuse_legacy_call(self, *_: object, **__: object) -> NoReturn:
        raise NotImplementedError("SGLang does not use this method with interface_v1")

    get = set = batch_get = batch_set = _refuse_legacy_call

    def _connect(self, spec: KVSpec, shards: Sequence[KVSpec] | None = None) -> PartClient:
        config = self._config
        parallel = get_parallel()
        share = self._share
        local_rank = ((parallel.dp_rank or 0) * parallel.pp_size + parallel.pp_rank) * parallel.tp_size + parallel.tp_rank
        sharing = Sharing(local_rank - share.index, config.tp_rank - share.index, share.num_ranks)
        return PartClient(
            spec,
            config.extra_config.get("socket_dir") or ensure_sidecar(),
            namespace=str(config.extra_config.get("namespace", "")),
            local_rank=local_rank,
            timeout=_CALL_SECONDS,
            sharing=sharing if shards is not None or share.num_ranks > 1 else None,
            shards=shards,
            piece_bytes=self._format.spans[0].shape[-1],
        )

    def _get_store_version(self) -> str | None:
        """Return the weight version in store keys. The salt hides withdrawn pages that SGLang writes back later."""
        version = self._identity.weight_version
        return None if version is None else extend_weights(version, self._identity.withdrawal_salt or "")

    def _announce_weights(self) -> None:
        """Keep operators from finding and pinning the previous weights' blocks while the instance is idle."""
        version = self._get_store_version()
        try:
            self._client.announce_weights(_UNIDENTIFIED if version is None else version, timeout=_ANNOUNCE_SECONDS)
        except KvferryError as error:
            self._report(str(error))

    def _flush(self, clear: Callable[[], None]) -> None:
        """Clear the host pool, and allow the store to be used again after a weight update.

        Between the update and this flush, the host pool can hold KV of the old weights, which must not be stored.
        """
        clear()
        self._num_flushed_updates = self._identity.num_updates

    def _select_storable(self, name: str, keys: list[str], host_indices: Any) -> tuple[list[str], Any]:
        """Return the keys and token slots of a host pool's leading pages that may enter the store."""
        if not keys or host_indices is None or not self._can_check_pages():
            return [], None
        num_finite = self._floats[name].count_finite(keys, host_indices)
        if num_finite < len(keys):
            log.warning("%d pages of the host pool %s are not stored, because of NaN or infinity", len(keys) - num_finite, name)
        return keys[:num_finite], host_indices[: len(host_indices) // len(keys) * num_finite]

    def _can_check_pages(self) -> bool:
        """Return whether NaNs would be noticed, either in the pages themselves or in the logits of their request."""
        return all(each.is_readable for each in self._floats.values()) or _has_nan_recovery()

    def _copy(self, method: Callable[[list[str], KVPages], int], keys: list[str], host_indices: Any) -> list[bool]:
        if not keys:
            return []
        pages = KVPages(self._format.spans, list_pages(self.mem_pool_host, host_indices, len(keys)), self._share)
        num_copied = self._count(partial(method, keys, pages))
        return [index < num_copied for index in range(len(keys))]

    def _look_up_extra(self, name: str, keys: Sequence[str], *, skip_objects: bool = False) -> int:
        return self._count(partial(self._extras[name].lookup, keys, skip_objects=skip_objects)) if keys else 0

    def _copy_extra(self, transfer: Any, *, is_write: bool) -> list[bool]:
        keys = transfer.keys or []
        pool = self._extras[transfer.name]
        chosen = keys
        indices = transfer.host_indices
        if is_write:
            chosen, indices = self._select_storable(str(transfer.name), keys, indices)
        has_pages = chosen and indices is not None
        num_copied = self._count(partial(pool.put if is_write else pool.get, chosen, indices)) if has_pages else 0
        return [index < num_copied for index in range(len(keys))]

    def _count(self, call: Callable[[], int]) -> int:
        version = self._get_store_version()
        if version is None or self._num_flushed_updates != self._identity.num_updates:
            self._report("the weights are unidentified. Give each update a new weight_version, and flush the cache after it.")
            return 0
        try:
            if version != self._client.weight_version:
                self._client.weight_version = version
            count = call()
        except KvferryError as error:
            self._report(str(error))
            return 0
        if self._can_check_pages():
            report_on(OptionalFeature.STORE)
        else:
            report_off(OptionalFeature.STORE, "only nan_recovery could find NaNs in this KV format, so no page is stored")
        return count

    def _report(self, problem: str) -> None:
        report_off(OptionalFeature.STORE, f"its last use failed: {problem}")


@cache
def _start_features() -> None:
    features = get_features()
    features.start(Place.STORE, features)


def _has_nan_recovery() -> bool:
    return get_features().is_on(OptionalFeature.NAN_RECOVERY)


def _may_have_draft_layers(pool: Any) -> bool:
    """Return whether a HiCache host pool may include the layers of a speculative-decoding draft model.

    If the pool does not say how many of its layers belong to the target model, assume that it includes draft layers.
    """
    return bool(getattr(pool, "target_layer_num", None) != pool.layer_num)
