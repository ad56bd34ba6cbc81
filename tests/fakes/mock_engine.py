"""A torch-free worker for tests in which the model is irrelevant. It saves about five seconds of imports per process.

``python -m tests.fakes.mock_engine`` is the kvferry CLI with this model in the reference worker. Everything else is real. Each
token's KV is its ID, and the next token is a checksum of the KV so far, so a lost page changes the output.
"""

import json
import sys
import zlib
from dataclasses import replace
from pathlib import Path

import numpy as np
from safetensors.numpy import save_file
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from kvferry import KVSpec, cli
from kvferry.common.options import parse
from kvferry.common.protocol.generation import Token, TokenLogprob
from kvferry.config import WorkerConfig
from kvferry.keys import Fingerprint
from kvferry.workers.reference import main
from kvferry.workers.reference.scheduler import PAGE_TOKENS

MODULE = "tests.fakes.mock_engine"
FINGERPRINT = Fingerprint(model="mock", revision="0", dtype="float32", quantization="none", rope="none")
_NUM_BYTE_TOKENS = 256
_CHAT_TEMPLATE = "{% for each in messages %}<{{ each.role }}>{{ each.content }}{% endfor %}<assistant>"


def write_model(directory, context=4096):
    """Write the files that the mock worker needs, without importing torch. The tokenizer has one token per byte."""
    directory.mkdir(parents=True, exist_ok=True)
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({character: token_id for token_id, character in enumerate(alphabet)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.save(str(directory / "tokenizer.json"))
    (directory / "chat_template.jinja").write_text(_CHAT_TEMPLATE)
    config = {"architectures": ["MockForCausalLM"], "max_position_embeddings": context}
    (directory / "config.json").write_text(json.dumps(config))
    save_file({"unused": np.zeros(1)}, directory / "model.safetensors")
    return directory


class MockModel:
    """Implements ``Model`` with numpy."""

    vocab_size = 1 << 20
    eos_token_ids = frozenset()

    def __init__(self, name="tiny", context=4096, fingerprint=FINGERPRINT):
        self.name = name
        self.context = context
        self.spec = KVSpec(fingerprint, layers=3, heads=2, head_dim=16, dtype="float32", block_tokens=PAGE_TOKENS)

    def forward(self, kv, chunks, after_layer):
        outputs = []
        for chunk in chunks:
            positions = np.arange(chunk.first + len(chunk.token_ids))
            blocks = np.array(chunk.blocks)[positions // PAGE_TOKENS]
            offsets = positions % PAGE_TOKENS
            kv[:, :, blocks[chunk.first :], offsets[chunk.first :]] = np.array(chunk.token_ids)[:, None, None]
            after_layer()
            outputs.append(self.sample(kv[:, :, blocks, offsets], chunk.sampling) if chunk.sampling else None)
        return outputs

    def sample(self, kv, sampling):
        """Return the token that follows ``kv``, which is ``[layers, 2, tokens, heads, head_dim]``."""
        return build_token(zlib.crc32(kv.tobytes()) % _NUM_BYTE_TOKENS, sampling)


def build_token(token_id, sampling):
    if sampling.top_logprobs is None:
        return Token(token_id)
    top = tuple(TokenLogprob((token_id + rank) % _NUM_BYTE_TOKENS, -0.5 - rank) for rank in range(sampling.top_logprobs))
    return Token(token_id, -0.5, top)


def _load(config, model_dir):
    return MockModel(model_dir.name, json.loads((model_dir / "config.json").read_text())["max_position_embeddings"])


def _run_cli(arguments):
    from kvferry.cli import up

    def use_mock(spec):
        if spec.arguments[0] != "worker":
            return spec
        return replace(spec, module=MODULE, environment=(*spec.environment, ("PYTHONPATH", str(Path(__file__).parents[2]))))

    list_processes = up.processes
    up.processes = lambda *args, **kwargs: [use_mock(spec) for spec in list_processes(*args, **kwargs)]
    return cli.main(arguments)


if __name__ == "__main__":
    if sys.argv[1:2] == ["worker"]:
        sys.exit(main.run(parse(WorkerConfig, sys.argv[2:], prog="mock worker"), _load))
    sys.exit(_run_cli(sys.argv[1:]))
