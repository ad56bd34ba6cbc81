"""The models of the GPU benchmark. They have Llama's shapes and random weights."""

from dataclasses import dataclass

from transformers import Qwen3Config

from tests.support.tiny_models import EOS, _tokenizer
from tests.vllm.gpu.servers import HAS_GPU

MAX_TOKENS = 104_000 if HAS_GPU else 1024


@dataclass(frozen=True)
class Shape:
    num_layers: int
    hidden_size: int
    intermediate_size: int
    num_heads: int
    num_kv_heads: int
    vocab_size: int
    head_dim: int = 128

    @property
    def token_bytes(self):
        """The bytes of a token's KV, in bfloat16 on a GPU and in float32 on the CPU."""
        return self.num_layers * self.num_kv_heads * 2 * self.head_dim * (2 if HAS_GPU else 4)

    def write(self, folder):
        """Write the files that ``--load-format dummy`` needs. Qwen3 is a Llama with a norm on each query and key."""
        config = Qwen3Config(
            architectures=["Qwen3ForCausalLM"],
            num_hidden_layers=self.num_layers,
            hidden_size=self.hidden_size,
            intermediate_size=self.intermediate_size,
            num_attention_heads=self.num_heads,
            num_key_value_heads=self.num_kv_heads,
            head_dim=self.head_dim,
            vocab_size=self.vocab_size,
            max_position_embeddings=MAX_TOKENS,
            eos_token_id=EOS,
            dtype="bfloat16",
        )
        config.save_pretrained(folder)
        _tokenizer(MAX_TOKENS).save_pretrained(folder)
        return folder


SHAPES = {
    "8B": Shape(32, 4096, 14336, 32, 8, 128_256),
    "70B/8": Shape(80, 8192, 28672 // 8, 64 // 8, 1, 128_256 // 8),  # one rank's share at TP8
}
if not HAS_GPU:
    SHAPES = {"tiny": Shape(2, 64, 64, 2, 1, 260, head_dim=32)}
