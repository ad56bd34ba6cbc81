"""A vLLM worker extension that replaces the KV cache's memory, as vLLM does when a weight update borrows it."""

from vllm.distributed.kv_transfer import get_kv_transfer_group


class Extension:
    def replace_cache_memory(self):
        connector = get_kv_transfer_group()
        cache = getattr(self.model_runner, "extensible_kv_cache", None)
        connector.unregister_kv_caches()
        if cache is not None:
            cache.release_physical()
            cache.recommit()
        connector.restore_kv_caches()
