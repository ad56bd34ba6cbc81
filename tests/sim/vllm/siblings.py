"""Other children of a MultiConnector. Their loads take a while, may fail, and otherwise deliver the right KV."""

from dataclasses import dataclass, field

from vllm.distributed.kv_transfer.kv_connector.v1 import base
from vllm.distributed.kv_transfer.kv_connector.v1.nixl.connector import NixlConnector


@dataclass
class _Work(base.KVConnectorMetadata):
    loads: list = field(default_factory=list)
    sends: list = field(default_factory=list)


class _Sibling(base.KVConnectorBase_V1, base.SupportsHMA):
    supports_transfer_polling = True

    def __init__(self, config, role, kv_cache_config):
        super().__init__(config, role, kv_cache_config)
        self._engine = config.simulated_engine
        self._random = self._engine.world.make_random(f"sibling {self._engine.spec.name}")  # the same on all ranks
        self._work = _Work()
        self._results = base.KVConnectorTransferResults()
        self._num_cached = {}

    def get_num_new_matched_tokens(self, request, num_cached):
        self._num_cached[request.request_id] = num_cached
        return self._match(request, num_cached)

    def update_state_after_alloc(self, request, blocks, num_tokens):
        if num_tokens:
            start = self._num_cached[request.request_id]
            self._work.loads.append((self._engine.describe(request, blocks.get_block_ids()), start, start + num_tokens))

    def build_connector_meta(self, _):
        work = self._work
        self._work = _Work()
        return work

    def request_finished_all_groups(self, request, tables):
        return False, None

    def start_load_kv(self, *_, **__):
        engine = self._engine
        work = self._get_connector_metadata()
        loop = engine.world.loop
        kernels_end = max(engine.device.record_event().due, engine.world.loop.time())
        for sequence, start, end in work.loads:
            has_failed = self._random.random() < engine.world.faults.failed_copies
            due = kernels_end + self._random.random() * 0.02
            loop.call_at(due, self._end_load, sequence, None if has_failed else engine.weights, start, end)
        for name in work.sends:
            loop.call_later(self._random.random() * 0.05, lambda name=name: self._results.finished_sending.add(name))

    def get_transfer_results(self, _):
        results = self._results
        self._results = base.KVConnectorTransferResults()
        return results

    def wait_for_layer_load(self, *_, **__):
        pass

    save_kv_layer = wait_for_save = wait_for_layer_load

    def _end_load(self, sequence, weights, start, end):
        if weights is None:
            self._results.failed_recving.add(sequence.name)
        elif self._engine.is_first_rank(self):
            self._engine.model.fill(sequence, weights, start, end)
        self._results.finished_recving.add(sequence.name)


class OtherStore(_Sibling):
    """Has a random part of some prompts."""

    def _match(self, request, num_cached):
        if self._engine.world.is_probing or self._random.random() < 0.7:
            return 0, False
        unit = self._engine.unit_tokens
        count = max(0, self._random.randrange(request.num_tokens) // unit * unit - num_cached)
        return count, bool(count)


class NixlStandIn(_Sibling):
    """Hands off with the scheduler side of vLLM's NixlConnector, which shortens some prompts."""

    _cache_hit_source = NixlConnector._cache_hit_source
    supports_divergent_local_hybrid_hits = True

    def __init__(self, config, role, kv_cache_config):
        super().__init__(config, role, kv_cache_config)
        if role.name == "SCHEDULER":
            self._nixl = nixl = NixlConnector(config, role, kv_cache_config)
            self.on_new_request = nixl.on_new_request
            self.bind_kv_cache_manager = nixl.bind_kv_cache_manager
            self.get_loaded_kv_cache_group_ids = nixl.get_loaded_kv_cache_group_ids

    def _match(self, request, num_cached):
        """After a load of the whole prompt, vLLM would recompute the last token without the first one of its window."""
        count = min(self._nixl.get_num_new_matched_tokens(request, num_cached)[0], request.num_tokens - 1 - num_cached)
        return count, bool(count)

    def update_state_after_alloc(self, request, blocks, num_tokens):
        self._nixl.update_state_after_alloc(request, blocks, num_tokens)
        super().update_state_after_alloc(request, blocks, num_tokens)

    def request_finished_all_groups(self, request, tables):
        is_kept, params = self._nixl.request_finished_all_groups(request, tables)
        self._work.sends += [request.request_id] * is_kept
        return is_kept, params
