"""A vLLM worker extension that inspects and damages the KV cache. The worker must share the scheduler's process."""

import math

import torch

from kvferry.workers.vllm.compat.runtime import require_on_stack

# Recomputing a token in another batch changes its KV by a few percent, and another token's differs by about 140%.
_MAX_RELATIVE_ERROR = 0.5


class CacheExtension:
    def compare_cached_blocks(self):
        """Compare each block of the prefix cache with the first one that was seen under its hash, token by token."""
        first_seen = vars(self).setdefault("_first_seen", {})
        cached, contents = self._read_cached_blocks()
        counts = {"right": 0, "wrong": 0}
        for block, content in zip(cached, contents, strict=True):
            expected = first_seen.setdefault(block.block_hash, content)
            if expected is not content:
                errors = (content - expected).norm(dim=-1) / expected.norm(dim=-1)
                counts["right" if errors.max() < _MAX_RELATIVE_ERROR else "wrong"] += 1
        return counts

    def measure_rounding(self):
        """Return each layer's median relative error between the two computations of one prompt that the prefix cache holds."""
        _, contents = self._read_cached_blocks()
        first_layers = contents[:, 0].flatten(1)
        twins = torch.cdist(first_layers, first_layers).fill_diagonal_(math.inf).argmin(1)
        errors = (contents - contents[twins]).flatten(2).norm(dim=-1) / contents.flatten(2).norm(dim=-1)
        return errors.median(0).values.tolist()

    def fill_cache(self, value):
        with torch.inference_mode():
            for layer in self._list_layers():
                layer[1:] = float(value)  # Block 0 is vLLM's padding.

    def count_zeroed_blocks(self):
        """Return, for each layer, how many blocks end with a row of zeros."""
        return [int((layer[1:, :, -1] == 0).flatten(1).all(1).sum()) for layer in self._list_layers()]

    def describe_cache(self):
        first, *_ = self._list_layers()
        page_bytes = math.prod(first.shape[1:]) * first.itemsize
        return {"page_bytes": page_bytes, "is_block_major": first.stride(0) * first.itemsize > page_bytes}

    def _read_cached_blocks(self):
        pool = require_on_stack("EngineCore").scheduler.kv_cache_manager.block_pool
        cached = [block for block in pool.blocks if block.block_hash is not None]
        ids = [block.block_id for block in cached]
        return cached, torch.stack([layer[ids].float() for layer in self._list_layers()], 1).cpu()

    def _list_layers(self):
        modules = self.vllm_config.compilation_config.static_forward_context.values()
        layers = [module.kv_cache for module in modules if hasattr(module, "kv_cache")]
        return [layer.view(torch.float8_e4m3fn) if layer.itemsize == 1 else layer for layer in layers]
