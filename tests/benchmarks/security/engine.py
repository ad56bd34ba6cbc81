"""``kvferry worker`` on a model that computes nothing, and has KV in the shape of Llama 3 8B."""

from __future__ import annotations

import sys

from kvferry import KVSpec
from kvferry.common.options import parse
from kvferry.common.protocol.generation import Token
from kvferry.config import WorkerConfig
from kvferry.workers.reference import main
from kvferry.workers.reference.scheduler import PAGE_TOKENS

MODEL = "bench"
_SPEC = KVSpec(MODEL, layers=32, heads=8, head_dim=128, dtype="bfloat16", block_tokens=PAGE_TOKENS)
LAYOUT = _SPEC.layout
TOKEN_BYTES = LAYOUT.layers * LAYOUT.tensors * LAYOUT.token_bytes


class _IdleModel:
    name = MODEL
    spec = _SPEC
    context = 1 << 20
    vocab_size = 1
    eos_token_ids = frozenset[int]()

    def forward(self, kv, chunks, after_layer):
        return [Token(0) if chunk.sampling else None for chunk in chunks]


if __name__ == "__main__":
    sys.exit(main.run(parse(WorkerConfig, sys.argv[1:], prog="benchmark worker"), lambda *_: _IdleModel()))
