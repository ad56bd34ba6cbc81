"""Tiny models in the form that SGLang needs on a CPU."""

import json

from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer

from tests.support.tiny_models import tiny_deepseek, tiny_eagle, tiny_eagle3


def build_eagle_flags(directory, algorithm="EAGLE"):
    """Save a drafter for the tiny Llama in ``directory``, and return the flags with which SGLang runs it on a CPU."""
    settings = {"algorithm": algorithm, "num-steps": 1, "eagle-topk": 1, "num-draft-tokens": 2}
    path = directory / "drafter"
    settings["draft-model-path"] = tiny_eagle3(path) if algorithm == "EAGLE3" else tiny_eagle(path, is_for_sglang=True)
    return [f"--speculative-{name}={value}" for name, value in settings.items()]


def fix_draft(directory, model, text):
    """Make the drafter in ``directory`` always propose the token ``text``. With random weights, no draft is accepted."""
    [token] = Tokenizer.from_file(str(model / "tokenizer.json")).encode(text, add_special_tokens=False).ids
    path = directory / "drafter/model.safetensors"
    weights = load_file(path)
    # The drafter uses the target's output layer, and this bias drowns out everything else in its hidden state.
    weights["fc.bias"] = 1000 * load_file(model / "model.safetensors")["lm_head.weight"][token]
    save_file(weights, path)


def tiny_mla(directory):
    path = tiny_deepseek(directory) / "config.json"
    config = json.loads(path.read_text())
    config["rope_parameters"] |= {"rope_type": "yarn", "factor": 1.0, "original_max_position_embeddings": 1024}
    path.write_text(json.dumps(config | {"moe_layer_freq": 1}))
    return directory
