"""Attention in plain torch over the pages of GPU backends: ``[blocks, heads, tokens, key and value]``, with any strides."""

import torch
from torch.nn.functional import scaled_dot_product_attention
from vllm.v1.attention.backends.triton_attn import TritonAttentionBackend, TritonAttentionImpl


class TorchAttention(TritonAttentionImpl):
    def do_kv_cache_update(self, layer, key, value, kv_cache, slot_mapping):
        is_real = slot_mapping >= 0
        slots = slot_mapping[is_real]
        size = kv_cache.shape[2]
        kv_cache[slots // size, :, slots % size] = torch.cat((key, value), -1)[: len(is_real)][is_real]

    def forward(self, layer, query, key, value, kv_cache, attn_metadata, output, **_):
        if attn_metadata is None:  # a profiling run
            return output.zero_()
        assert (self.alibi_slopes, self.sinks, attn_metadata.causal) == (None, None, True)
        assert not self.logits_soft_cap
        bounds = attn_metadata.query_start_loc.tolist()
        for table, length, start, end in zip(attn_metadata.block_table, attn_metadata.seq_lens.tolist(), bounds, bounds[1:]):  # noqa: B905
            if start < end:
                output[start:end] = self._attend(query[start:end], kv_cache, table, length)
        return output

    def _attend(self, queries, kv_cache, table, length):
        """Attend with the last tokens of a sequence. Blocks behind the window are not read, because vLLM has freed them."""
        size = kv_cache.shape[2]
        reach = self.sliding_window[0] if self.sliding_window[0] >= 0 else length
        positions = torch.arange(length - len(queries), length)
        visible = torch.arange(max(0, length - len(queries) - reach), length)
        keys, values = kv_cache[table[visible // size], :, visible % size].transpose(0, 1).chunk(2, -1)
        distances = positions[:, None] - visible
        mask = (distances >= 0) & (distances <= reach)
        attended = scaled_dot_product_attention(queries.transpose(0, 1), keys, values, mask, scale=self.scale, enable_gqa=True)
        return attended.transpose(0, 1)


class TorchBackend(TritonAttentionBackend):
    @staticmethod
    def get_impl_cls():
        return TorchAttention
