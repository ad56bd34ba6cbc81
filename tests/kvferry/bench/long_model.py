"""``python -m tests.kvferry.bench.long_model DIR`` writes the benchmark model, a small Llama with 128 KiB of KV per token.

With ``--hybrid`` it is a Gemma 3, which has that much KV only within its window of 128 tokens.
"""

import sys
from pathlib import Path

from tests.support.tiny_models import tiny_gemma3, tiny_llama

if __name__ == "__main__":
    heads = {"num_attention_heads": 16, "num_key_value_heads": 16, "head_dim": 128}
    sizes = {"num_hidden_layers": 8, "hidden_size": 256, "intermediate_size": 512, "max_position_embeddings": 4096}
    if sys.argv[2:] == ["--hybrid"]:
        tiny_gemma3(Path(sys.argv[1]), window=128, layer_types=["sliding_attention", "full_attention"] * 4, **sizes, **heads)
    else:
        tiny_llama(Path(sys.argv[1]), **sizes, **heads)
