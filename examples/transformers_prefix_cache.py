"""Reuse the KV of a shared prefix between prompts to a transformers model."""

import inspect

import torch
from transformers import DynamicCache, LlamaConfig, LlamaForCausalLM

import kvferry

# transformers is renaming this argument, and ignores a name that it does not know.
CACHE_ARGUMENT = "cache" if "cache" in inspect.signature(LlamaForCausalLM.forward).parameters else "past_key_values"


@torch.inference_mode()
def prefill(client: kvferry.Client, model: LlamaForCausalLM, tokens: list[int]) -> torch.Tensor:
    """Return the logits of the next token, computing only the tokens that the store lacks."""
    stored = client.get(tokens[:-1])  # The last token is always computed, for its logits.
    num_cached = stored.shape[2]
    cache = DynamicCache()
    for layer, (keys, values) in enumerate(stored.transpose(2, 3)):  # transformers puts heads before tokens.
        cache.update(keys[None], values[None], layer)
    logits = model(torch.tensor([tokens[num_cached:]]), **{CACHE_ARGUMENT: cache}).logits[0, -1]
    client.put(tokens, [(layer.keys[0].transpose(0, 1), layer.values[0].transpose(0, 1)) for layer in cache.layers])
    print(f"{num_cached} of {len(tokens)} tokens were cached")
    return logits


torch.manual_seed(0)
config = LlamaConfig(vocab_size=256, hidden_size=64, intermediate_size=128, num_hidden_layers=2, num_attention_heads=4)
model = LlamaForCausalLM(config).eval()
spec = kvferry.KVSpec(
    "tiny-llama", layers=config.num_hidden_layers, heads=config.num_key_value_heads, head_dim=config.head_dim, dtype=model.dtype
)
with kvferry.Client(spec, sidecar={"store_bytes": "16MiB"}) as client:
    for question in b"Which ferry leaves first?", b"How much is a ticket?":
        prompt = list(b"You answer questions about the harbour's timetable, briefly and politely. " + question)
        torch.testing.assert_close(prefill(client, model, prompt), model(torch.tensor([prompt])).logits[0, -1])
