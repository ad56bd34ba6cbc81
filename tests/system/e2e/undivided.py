"""What one process with the whole model generates."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM

from tests.support.tiny_models import EOS


def undivided(model_dir: Path, prompts: list[tuple[list[int], int]]) -> list[list[int]]:
    """transformers' own greedy generate, one prompt at a time."""
    torch.set_num_threads(1)
    model: Any = AutoModelForCausalLM.from_pretrained(model_dir, dtype=torch.float32)
    model.eval()
    outputs = []
    with torch.inference_mode():
        for ids, max_tokens in prompts:
            prompt = torch.tensor([ids])
            whole = model.generate(
                prompt,
                attention_mask=torch.ones_like(prompt),
                max_new_tokens=max_tokens,
                do_sample=False,
                eos_token_id=EOS,
                pad_token_id=EOS,
            )
            outputs.append([int(token) for token in whole[0, len(ids) :]])
    return outputs
