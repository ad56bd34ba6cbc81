"""``python -m tests.kvferry.bench.turns_model DIR`` writes the model of `make bench-turns`: one layer, with SmolLM2's tokenizer.

It has one attention head, so little but host work remains. It generates only whole words, so no response ends early.
"""

import json
import re
import shutil
import sys
from pathlib import Path

import numpy as np
from safetensors.numpy import save_file

from kvferry.config import UpConfig
from kvferry.workers.models import resolve_model

WIDTH = 32  # The smallest head that vLLM supports on CPUs.
CONTEXT = 131072
# SmolLM2's own template drops tools. This one renders them as the requests without tools spell them, so all share one prefix.
CHAT_TEMPLATE = (
    "{% for message in messages %}"
    "{{ '<|im_start|>' + ('user' if message.role == 'tool' else message.role) + '\n' + (message.content or '') }}"
    "{% if loop.first and tools %}{% for tool in tools %}{% set function = tool.function or tool %}"
    "{{ '\n' + function.name + ': ' + function.description }}{% endfor %}{% endif %}"
    "{% for call in message.tool_calls or [] %}{{ '\n' + call.function.name + ' ' }}{{ call.function.arguments | tojson }}"
    "{% endfor %}{{ '<|im_end|>\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)


def draw_weights(vocabulary):
    rng = np.random.default_rng(0)

    def draw(num_rows, scale):
        return rng.normal(0, scale, (num_rows, WIDTH)).astype(np.float32)

    head = draw(len(vocabulary), 1)
    head[[index for token, index in vocabulary.items() if not re.fullmatch("Ġ[a-z]+", token)]] = 0
    weights = {"lm_head": head, "model.embed_tokens": draw(len(vocabulary), 0.1)}
    for name in ("norm", "layers.0.input_layernorm", "layers.0.post_attention_layernorm"):
        weights[f"model.{name}"] = np.ones(WIDTH, np.float32)
    for name in "qkvo":  # Attention outweighs the last token's embedding, so the output depends on the prefix's KV.
        weights[f"model.layers.0.self_attn.{name}_proj"] = draw(WIDTH, 0.3)
    for name in ("gate", "up", "down"):
        weights[f"model.layers.0.mlp.{name}_proj"] = draw(WIDTH, 0.1)
    return {f"{name}.weight": weight for name, weight in weights.items()}


def write_model(directory):
    source = resolve_model(UpConfig().model)
    directory.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(source / "tokenizer.json", directory / "tokenizer.json")
    vocabulary = json.loads((source / "tokenizer.json").read_bytes())["model"]["vocab"]
    save_file(draw_weights(vocabulary), directory / "model.safetensors", {"format": "pt"})
    shape = dict.fromkeys(("num_hidden_layers", "num_attention_heads", "num_key_value_heads"), 1)
    shape |= dict.fromkeys(("hidden_size", "intermediate_size", "head_dim"), WIDTH)
    changes = {
        "tokenizer_config.json": {"chat_template": CHAT_TEMPLATE, "model_max_length": CONTEXT},
        "config.json": {**shape, "max_position_embeddings": CONTEXT, "tie_word_embeddings": False, "torch_dtype": "float32"},
    }
    for name, changed in changes.items():
        (directory / name).write_text(json.dumps(json.loads((source / name).read_bytes()) | changed))
    return directory


if __name__ == "__main__":
    write_model(Path(sys.argv[1]))
