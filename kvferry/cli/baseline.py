"""Runs transformers' ``generate`` as the demo's baseline. It cannot be interrupted, so it runs in a subprocess."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from kvferry.common.children import kill_child
from kvferry.common.lifeline import die_with_parent
from kvferry.errors import InternalError

__all__ = ["Prompt", "generate"]


@dataclass(frozen=True, slots=True)
class Prompt:
    """A tokenized prompt and the maximum number of tokens to generate for it."""

    token_ids: tuple[int, ...]
    max_tokens: int


async def generate(model_dir: Path, dtype: str, prompts: Sequence[Prompt]) -> list[tuple[int, ...]]:
    """Return the greedy output tokens for each prompt. Raises InternalError if the subprocess fails."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", __name__, str(model_dir), dtype),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        process_group=0,  # only the parent handles Ctrl-C
    )
    try:
        output, errors = await process.communicate(json.dumps([asdict(prompt) for prompt in prompts]).encode())
    finally:
        await kill_child(process)
    if process.returncode:
        why = errors.decode(errors="replace").strip().rpartition("\n")[2]
        raise InternalError("the baseline run with transformers failed", why=why)
    return [tuple(tokens) for tokens in json.loads(output)]


def _generate(model_dir: str, dtype: str) -> list[list[int]]:
    """Return the greedy output tokens for the JSON prompts on standard input."""
    import torch
    from transformers import AutoModelForCausalLM
    from transformers.utils import logging

    torch.set_num_threads(1)
    logging.disable_progress_bar()  # type: ignore[no-untyped-call]
    model: Any = AutoModelForCausalLM.from_pretrained(model_dir, dtype=getattr(torch, dtype), local_files_only=True)
    model.eval()
    outputs = []
    for prompt in (Prompt(**each) for each in json.load(sys.stdin)):
        ids = torch.tensor([prompt.token_ids])
        with torch.inference_mode():
            whole = model.generate(
                ids,
                attention_mask=torch.ones_like(ids),
                max_new_tokens=prompt.max_tokens,
                do_sample=False,
                repetition_penalty=1.0,
            )
        outputs.append([int(token) for token in whole[0, len(prompt.token_ids) :]])
    return outputs


if __name__ == "__main__":
    die_with_parent()
    print(json.dumps(_generate(*sys.argv[1:])))
