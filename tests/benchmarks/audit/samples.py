"""Computes each prompt several times, as healthy and faulty instances would, and sketches its KV."""

from __future__ import annotations

import inspect
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pydoc_data.topics import topics
from typing import Any

import torch
from transformers import AutoConfig, AutoModel, AutoTokenizer, DynamicCache

from kvferry.common.protocol.sketches import Part
from kvferry.workers.audit.experts import describe_experts
from kvferry.workers.audit.projection import project
from kvferry.workers.models import resolve_model
from tests.benchmarks.audit.arithmetic import Arithmetic, Setup, round_to_fp8, widen_matrices

BLOCK_TOKENS = 16
RANDOM_HYBRID = "random-hybrid"
HEALTHY_SETUPS = (Setup(1), Setup(1, is_chunked=True), Setup(4), Setup(4, is_chunked=True))

_BATCH_PROMPTS = 6
_STALE_STRIDE = 4


@dataclass(frozen=True, slots=True)
class Sample:
    """The sketches of one prompt.

    Attributes:
        healthy: One for each of ``HEALTHY_SETUPS``.
        other_prompt: That of a prompt of equal length, which has the same tokens only in ``shared_blocks``.
        advanced: The recurrent states after the last token was applied twice, if the model has any.
    """

    num_tokens: int
    shared_blocks: Sequence[int]
    healthy: list[list[Part]]
    other_prompt: list[Part]
    other_weights: list[Part]
    adapter: list[Part]
    advanced: list[Part]


class Subject:
    """A model, and the text that its prompts come from. Raises ModelFilesError."""

    def __init__(self, name: str) -> None:
        manual = " ".join(" ".join(topics.values()).split())
        if name == RANDOM_HYBRID:
            model = _create_hybrid()
            self._text = list(manual.encode())
        else:
            directory = resolve_model(name)
            model = AutoModel.from_pretrained(directory, dtype=torch.bfloat16, experts_implementation="eager")
            self._text = AutoTokenizer.from_pretrained(directory, model_max_length=1 << 30)(manual).input_ids
        self._model = widen_matrices(model.eval().to("cuda" if torch.cuda.is_available() else "cpu"))
        self._config = model.config.get_text_config()
        self.details = describe_experts(self._config)
        self.max_tokens = min(len(self._text) // 2, getattr(self._config, "max_position_embeddings", 1 << 30))

    def draw_samples(self, precision: str, num_prompts: int, max_tokens: int, seed: int) -> Iterator[Sample]:
        """Yield the samples. Half of the batches end one token behind a block, as prompts of ``kvferry verify`` do."""
        rng = random.Random(f"{seed} {precision}")
        for number, start in enumerate(range(0, num_prompts, _BATCH_PROMPTS)):
            lengths = (max_tokens, 2 * BLOCK_TOKENS + 1, rng.randint(2 * BLOCK_TOKENS, max_tokens), BLOCK_TOKENS + 1)
            yield from self._draw_batch(precision, min(_BATCH_PROMPTS, num_prompts - start), lengths[number % 4], rng)

    def _draw_batch(self, precision: str, size: int, length: int, rng: random.Random) -> Iterator[Sample]:
        prompts = self._draw_prompts(size, length, rng)
        others = self._draw_prompts(size, length, rng)
        shared_blocks = range(length // BLOCK_TOKENS - 1, 0, -_STALE_STRIDE)
        for block in shared_blocks:
            span = slice(block * BLOCK_TOKENS, (block + 1) * BLOCK_TOKENS)
            others[:, span] = prompts[:, span]

        def compute(tokens: torch.Tensor, setup: Setup) -> list[list[Part]]:
            cuts = [rng.randrange(1, length)] if setup.is_chunked else []
            cache = self._compute(tokens, cuts, setup, precision)
            return [_sketch(cache, index, length) for index in range(size)]

        healthy = [compute(prompts, setup) for setup in HEALTHY_SETUPS]
        other_prompt = compute(others, Setup())
        other_weights = compute(prompts, Setup(change="weights"))
        adapter = compute(prompts, Setup(change="adapter"))
        advanced = healthy[0]
        if any(part.is_state for part in advanced[0]):
            advanced = compute(torch.cat((prompts, prompts[:, -1:]), 1), Setup())
        for index in range(size):
            states = [part for part in advanced[index] if part.is_state]
            sketches = [each[index] for each in healthy]
            yield Sample(length, shared_blocks, sketches, other_prompt[index], other_weights[index], adapter[index], states)

    def _draw_prompts(self, size: int, length: int, rng: random.Random) -> torch.Tensor:
        """Return random tokens like those of ``kvferry verify``, and passages of Python's manual, in turn."""
        vocabulary = range(self._config.vocab_size // 8, self._config.vocab_size // 2)
        prompts = []
        for index in range(size):
            start = rng.randrange(len(self._text) - length)
            prompts.append(self._text[start : start + length] if index % 2 else rng.choices(vocabulary, k=length))
        return torch.tensor(prompts, device=self._model.device)

    @torch.inference_mode()
    def _compute(self, tokens: torch.Tensor, cuts: Sequence[int], setup: Setup, precision: str) -> Any:
        cache = (DynamicCache if precision == "bfloat16" else _Fp8Cache)(config=self._config)
        # Later releases of transformers have renamed the parameter.
        name = "cache" if "cache" in inspect.signature(self._model.forward).parameters else "past_key_values"
        with Arithmetic(self._model, setup, has_fp8_activations=precision == "fp8"):
            for start, end in pairwise((0, *cuts, tokens.shape[1])):
                self._model(tokens[:, start:end], use_cache=True, **{name: cache})
        return cache


class _Fp8Cache(DynamicCache):
    def update(self, key_states: torch.Tensor, value_states: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        return super().update(round_to_fp8(key_states), round_to_fp8(value_states), *args, **kwargs)


def _create_hybrid() -> Any:
    """Return a narrow Qwen3.5 with 64 layers and random weights, whose states remember between 3 and 300 tokens."""
    config = AutoConfig.for_model(
        "qwen3_5_text",
        vocab_size=4096,
        hidden_size=128,
        intermediate_size=256,
        num_hidden_layers=64,
        num_attention_heads=2,
        num_key_value_heads=2,
        head_dim=64,
        linear_num_key_heads=2,
        linear_num_value_heads=4,
        linear_key_head_dim=32,
        linear_value_head_dim=32,
    )
    torch.manual_seed(0)
    model = AutoModel.from_config(config, dtype=torch.bfloat16)  # type: ignore[no-untyped-call]
    for name, weight in model.named_parameters():
        if name.endswith("A_log"):
            weight.data.copy_(torch.linspace(-6.0, -1.4, len(weight)))
    return model


def _sketch(cache: Any, index: int, num_tokens: int) -> list[Part]:
    """Return the sketch of one prompt of a batch, as the router receives it."""
    last_block = (num_tokens - 1) // BLOCK_TOKENS
    parts = []
    for number, layer in enumerate(cache.layers):
        for tensor, pages in _read_pages(layer, index, num_tokens):
            blocks = tuple(range(last_block + 1 - len(pages), last_block + 1))
            part = Part(f"layer {number}", tensor, 0, 0, BLOCK_TOKENS, blocks, project(pages).cpu().numpy())
            parts.append(Part.decode(part.encode()))
    return parts


def _read_pages(layer: Any, index: int, num_tokens: int) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield each tensor's name and its ``[blocks, heads, content]``. A state is one page, which is the hardest case."""
    for name in ("keys", "values"):
        if (tensor := getattr(layer, name, None)) is not None:
            num_dropped = max(0, num_tokens - tensor.shape[2])  # by a sliding window
            padded = torch.nn.functional.pad(tensor[index, :, :num_tokens], (0, 0, num_dropped, -num_tokens % BLOCK_TOKENS))
            yield name, torch.unflatten(padded, 1, (-1, BLOCK_TOKENS)).flatten(2).transpose(0, 1)
    for number, name in enumerate(("conv_states", "recurrent_states")):
        states = getattr(layer, name, None)
        state = states[0] if isinstance(states, dict | list) else states
        if state is not None:
            yield f"state {number}", state[index].reshape(1, 1, -1)
