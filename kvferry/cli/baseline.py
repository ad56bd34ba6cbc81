"""Runs transformers' ``generate`` as the demo's baseline. It cannot be interrupted, so it runs in a subprocess."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
from collections.abc import AsyncIterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from kvferry.common.children import kill_child
from kvferry.common.installation import build_module_command
from kvferry.common.lifeline import die_with_parent
from kvferry.errors import InternalError


@dataclass(frozen=True, slots=True)
class Prompt:
    """A tokenized prompt and the maximum number of tokens to generate for it."""

    token_ids: tuple[int, ...]
    max_tokens: int


class Baseline:
    """A subprocess that works on prompts while its caller goes on."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    def submit(self, prompt: Prompt) -> None:
        if self._process.stdin is not None:
            self._process.stdin.write(f"{json.dumps(asdict(prompt))}\n".encode())

    async def finish(self) -> list[tuple[int, ...]]:
        """Return the greedy output tokens for each submitted prompt. Raises InternalError if the subprocess fails."""
        if self._process.stdin is not None:
            self._process.stdin.close()
        output, errors = await self._process.communicate()
        if self._process.returncode:
            why = errors.decode(errors="replace").strip().rpartition("\n")[2]
            raise InternalError("the baseline run with transformers failed", why=why)
        return [tuple(tokens) for tokens in json.loads(output)]


@contextlib.asynccontextmanager
async def start_baseline(model_dir: Path, dtype: str) -> AsyncIterator[Baseline]:
    process = await asyncio.create_subprocess_exec(
        *build_module_command(__name__, str(model_dir), dtype),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        process_group=0,  # only the parent handles Ctrl-C
    )
    try:
        yield Baseline(process)
    finally:
        await kill_child(process)


async def generate(model_dir: Path, dtype: str, prompts: Sequence[Prompt]) -> list[tuple[int, ...]]:
    """Return the greedy output tokens for each prompt. Raises InternalError if the subprocess fails."""
    async with start_baseline(model_dir, dtype) as baseline:
        for prompt in prompts:
            baseline.submit(prompt)
        return await baseline.finish()


def _generate(model_dir: str, dtype: str) -> list[list[int]]:
    """Return the greedy output tokens for the prompts on standard input, each a line of JSON."""
    import torch
    from transformers import AutoModelForCausalLM
    from transformers.utils import logging

    torch.set_num_threads(1)
    logging.disable_progress_bar()  # type: ignore[no-untyped-call]
    model: Any = AutoModelForCausalLM.from_pretrained(model_dir, dtype=getattr(torch, dtype), local_files_only=True)
    model.eval()
    outputs = []
    for line in sys.stdin:
        prompt = Prompt(**json.loads(line))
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
    os.nice(5)  # The demo times its own requests meanwhile.
    print(json.dumps(_generate(*sys.argv[1:])))
