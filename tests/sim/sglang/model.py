"""A symbolic model. A token's KV depends on the weights, the layer, the head and all tokens so far, and so does a state."""

from functools import lru_cache

import torch
from sglang.srt.layers.logits_processor import LogitsProcessorOutput
from sglang.srt.model_executor.forward_batch_info import PPProxyTensors
from sglang.srt.runtime_context import get_parallel, get_serving

from tests.sim.sglang.plan import MAX_OUTPUT_TOKENS

_FINITE_BITS = 0xBF  # Without the exponent's highest bit, bytes are finite in every float format, so the store accepts them.


@lru_cache(256)
def continue_prompt(prompt, version):
    """Return a prompt with its continuation, and the hash of each of its prefixes."""
    tokens = list(prompt)
    hashes = []
    value = sum(version.encode())
    for position in range(len(prompt) + MAX_OUTPUT_TOKENS + 2):  # The overlap scheduler runs ahead of the last token.
        if position == len(tokens):
            tokens.append(value % 256)
        hashes.append(value := (value * 48271 + tokens[position] + 1) % (2**31 - 1))
    return tokens, torch.tensor(hashes)


class Model:
    """Stands in for the forward pass of a scheduler's model. ``report`` gets each violation."""

    def __init__(self, scheduler, report):
        self.prompts = {}
        self._scheduler = scheduler
        self._report = report
        self._pool = scheduler.tp_worker.model_runner.token_to_kv_pool
        self._requests = scheduler.req_to_token_pool

    def forward(self, input_ids, _positions, batch, **_):
        ends = batch.seq_lens.tolist()
        logits = torch.zeros(len(batch.rids), self._scheduler.model_config.vocab_size)
        counts = [1] * len(ends) if batch.forward_mode.is_decode() else list(batch.extend_seq_lens_cpu)
        rows = zip(batch.rids, batch.req_pool_indices.tolist(), ends, input_ids.split(counts), strict=True)
        for index, (name, row, end, inputs) in enumerate(rows):
            # An update during a run only adds a suffix, so that the KV of the running requests can still be checked.
            tokens, hashes = continue_prompt(self.prompts[name], str(get_serving().weight_version).partition("+")[0])
            start = end - len(inputs)
            wrong = [*self._attend(row, hashes[:end], start), *self._recur(row, hashes[:end], start)]
            if not get_parallel().pp_rank and inputs.tolist() != tokens[start:end]:
                wrong.append("a wrong token")
            if wrong:
                self._report(f"{name} reads {wrong[0]} before position {end}")
            logits[index, hashes[end - 1] % 256] = 1
        if get_parallel().pp_group.is_last_rank:
            return LogitsProcessorOutput(next_token_logits=logits)
        return PPProxyTensors({name: torch.zeros(len(input_ids), 1) for name in ("hidden_states", "residual")})

    def invert(self, slots):
        """Invert the bits of the KV in ``slots``, in the layers with full attention."""
        for layer, is_window in self._list_layers().items():
            for cache in () if is_window else self._list_caches(layer):
                cache.view(torch.uint8)[slots] ^= _FINITE_BITS

    def _list_layers(self):
        """Return whether each attention layer has a sliding window."""
        pool = self._pool
        if mapping := getattr(pool, "layers_mapping", None):
            return {layer: is_window for layer, (_, is_window) in mapping.items()}
        return dict.fromkeys(pool.full_attention_layer_id_mapping if hasattr(pool, "mamba_pool") else pool.model_layer_ids, False)

    def _attend(self, row, hashes, start):
        """Check the KV before ``start``, and write the rest."""
        pool = self._pool
        parallel = get_parallel()
        slots = self._requests.req_to_token[row, : len(hashes)].long()
        windows = self._list_layers()
        first_head = parallel.attn_tp_rank * self._scheduler.model_config.get_total_num_kv_heads() // parallel.attn_tp_size
        for layer in windows:
            first = max(0, start - self._scheduler.sliding_window_size) if windows.get(layer) else 0
            places = pool.translate_loc_from_full_to_swa(slots[first:]).long() if windows.get(layer) else slots
            for kind, cache in enumerate(each.view(torch.uint8) for each in self._list_caches(layer)):
                heads = torch.arange(cache.shape[1])[:, None] + first_head
                columns = torch.arange(cache.shape[2])
                right = ((hashes[first:, None, None] >> columns % 4 * 8) + 16 * layer + 8 * kind + heads + columns).byte()
                right &= _FINITE_BITS
                if not torch.equal(cache[places[: start - first]], right[: start - first]):
                    yield f"wrong KV in layer {layer}"
                cache[places[start - first :]] = right[start - first :]

    def _list_caches(self, layer):
        """Return a layer's K and V, or its latents and its indexer's keys, by token."""
        pool = self._pool
        if not hasattr(pool, "index_key_cache"):
            return pool.get_kv_buffer(layer)
        pages = pool.get_index_k_with_scale_buffer(layer)
        return pool.get_key_buffer(layer), pages.view(len(pages) * pool.page_size, 1, -1)

    def _recur(self, row, hashes, start):
        """Check that the states are those of the tokens before ``start``, and advance them."""
        if (pool := getattr(self._pool, "mamba_pool", None)) is None:
            return
        config = self._scheduler.model_config.hf_text_config
        parallel = get_parallel()
        key_size = config.linear_num_key_heads * config.linear_key_head_dim
        num_heads = config.linear_num_value_heads
        sections = [key_size, key_size, num_heads * config.linear_value_head_dim]
        slot = self._requests.req_index_to_mamba_index_mapping[row]
        for states, sizes in (pool.mamba_cache.conv[0], sections), (pool.mamba_cache.temporal, [num_heads]):
            shares = [each.chunk(parallel.attn_tp_size)[parallel.attn_tp_rank] for each in torch.arange(sum(sizes)).split(sizes)]
            for layer, state in zip(pool.mamba_layer_ids, states[:, slot].flatten(2), strict=True):
                offsets = torch.cat(shares)[:, None] + layer
                if start and not (state == (hashes[start - 1] + offsets) % 251).all():
                    yield f"a wrong state in layer {layer}"
                state[:] = (hashes[-1] + offsets) % 251
