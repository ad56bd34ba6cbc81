"""Runs the audit's own projection, comparison and budget on KV whose faults are known."""

from __future__ import annotations

import json
import random
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pydoc_data.topics import topics
from typing import Any

import torch
from transformers import AutoModel, AutoTokenizer

from kvferry.bench.audit.config import BenchAuditConfig
from kvferry.bench.audit.faults import BLOCK_TOKENS, FAULTS, compute_kv, perturb, plant, widen_products
from kvferry.bench.validation import require_at_least
from kvferry.common.protocol.sketches import MIN_THRESHOLD, Outcome, Part, Verdict, judge, measure_max_error
from kvferry.router.audit.sampling import OVERHEAD_TOKENS, Budget
from kvferry.workers.audit.projection import project
from kvferry.workers.models import resolve_model

__all__ = ["run"]

_RECOMMENDED_RATE = 0.005
_STALENESS = 0.1
_NUM_REPLAYED = 200_000


@dataclass
class _Results:
    """``costs`` has each prompt's tokens, the seconds of its prefill, and those of its recomputation and sketches."""

    planted: Counter[str] = field(default_factory=Counter)
    found: Counter[str] = field(default_factory=Counter)
    min_errors: dict[str, float] = field(default_factory=dict)
    honest: list[Verdict] = field(default_factory=list)
    costs: list[tuple[int, float, float]] = field(default_factory=list)


def run(config: BenchAuditConfig) -> int:
    require_at_least(2 * BLOCK_TOKENS + 1, input_tokens=config.input_tokens)
    directory, rng, results = resolve_model(config.model), random.Random(0), _Results()
    model = AutoModel.from_pretrained(directory, dtype=torch.bfloat16)
    model = model.to("cuda") if torch.cuda.is_available() else widen_products(model)
    text = AutoTokenizer.from_pretrained(directory, model_max_length=1 << 30)(
        " ".join(" ".join(topics.values()).split())
    ).input_ids
    stale, other = perturb(model, _STALENESS), compute_kv(model, [text[-config.input_tokens :]])[0]
    try:
        for prompts in _draw_batches(config, text, model.config.vocab_size, rng):
            _measure_batch(results, prompts, model, stale, other, rng)
            print(f"{len(results.honest)} of {config.prompts} prompts", end="\r", file=sys.stderr)
    finally:
        if results.costs:  # An interrupted run shows what it has.
            _print_results(config, results, rng)
    return 0


def _draw_batches(
    config: BenchAuditConfig, text: Sequence[int], vocab_size: int, rng: random.Random
) -> Iterator[list[list[int]]]:
    """Yield batches of Python's manual, and of random tokens like those of ``kvferry verify``."""
    num_left = config.prompts
    while num_left:
        size, length = min(num_left, rng.randint(1, 12)), rng.randint(BLOCK_TOKENS + 1, config.input_tokens)
        starts, num_left = [rng.randrange(len(text) - 2 * config.input_tokens) for _ in range(size)], num_left - size
        yield [
            list(text[start : start + length]) if start % 2 else rng.choices(range(vocab_size // 8, vocab_size // 2), k=length)
            for start in starts
        ]


def _measure_batch(
    results: _Results, prompts: list[list[int]], model: Any, stale: Any, other: torch.Tensor, rng: random.Random
) -> None:
    length, started = len(prompts[0]), time.process_time()
    served = compute_kv(model, prompts, sorted(rng.sample(range(1, length), rng.randint(1, 2))))
    prefill_seconds = (time.process_time() - started) / len(prompts)
    middle, started = (len(prompts) + 1) // 2, time.process_time()
    recomputed = [kv for half in (prompts[:middle], prompts[middle:]) if half for kv in compute_kv(model, half)]
    recompute_seconds = (time.process_time() - started) / len(prompts)
    for prompt, kv, again in zip(prompts, served, recomputed, strict=True):
        started = time.process_time()
        references = [_sketch(again)]
        results.honest.append(_audit(_sketch(kv), references, prompt, model))
        results.costs.append((length, prefill_seconds, recompute_seconds + time.process_time() - started))
        if len(results.honest) % 10 in (1, 4, 7):
            fault = FAULTS[results.planted.total() % len(FAULTS)]
            verdict = _audit(_sketch(plant(fault, kv, other, prompt, model, stale, rng)), references, prompt, model)
            results.planted[fault] += 1
            results.found[fault] += verdict.outcome is Outcome.WRONG
            results.min_errors[fault] = min(verdict.max_error, results.min_errors.get(fault, verdict.max_error))


def _audit(served: Sequence[Part], references: list[list[Part]], prompt: Sequence[int], model: Any) -> Verdict:
    """Judge as the router does: a difference must be confirmed by a second recomputation in other chunks."""
    if (verdict := judge(served, references[:1], 0, len(prompt))).outcome is not Outcome.WRONG:
        return verdict
    if len(references) == 1:
        references.append(_sketch(compute_kv(model, [prompt], [len(prompt) // 2])[0]))
    return judge(served, references, measure_max_error(*references) or 0, len(prompt))


def _sketch(kv: torch.Tensor) -> list[Part]:
    """Return the sketch of ``[layers, keys and values, heads, tokens, head_dim]``, as the router receives it."""
    padded = torch.nn.functional.pad(kv, (0, 0, 0, -kv.shape[3] % BLOCK_TOKENS))
    values = project(torch.unflatten(padded, 3, (-1, BLOCK_TOKENS)).flatten(4)).transpose(2, 3).cpu().numpy()
    return [
        Part.decode(Part(str(layer), name, 0, 0, BLOCK_TOKENS, tuple(range(len(each))), each).encode())
        for layer, tensors in enumerate(values)
        for name, each in zip(("keys", "values"), tensors, strict=True)
    ]


def _replay_costs(costs: Sequence[tuple[int, float, float]], rng: random.Random) -> float:
    """Return the audits' share of prefill time, if the router samples requests that take the measured times."""
    budget, prefill_seconds, audit_seconds = Budget(_RECOMMENDED_RATE), 0.0, 0.0
    for num_tokens, prefill, audit in rng.choices(costs, k=_NUM_REPLAYED):
        if rng.random() < _RECOMMENDED_RATE and budget.is_available:
            budget.spend(num_tokens + OVERHEAD_TOKENS)
            audit_seconds += audit
        budget.earn(num_tokens)
        prefill_seconds += prefill
    return audit_seconds / prefill_seconds


def _print_results(config: BenchAuditConfig, results: _Results, rng: random.Random) -> None:
    outcomes, share = Counter(each.outcome.value for each in results.honest), _replay_costs(results.costs, rng)
    max_error = max(each.max_error for each in results.honest)
    faults = {
        name: {"planted": count, "found": results.found[name], "min_error": min(results.min_errors[name], 1e30)}
        for name, count in results.planted.items()
    }
    if config.json:
        print(json.dumps({"faults": faults, "honest": outcomes, "max_honest_error": max_error, "share_of_prefill": share}))
        return
    for name, row in faults.items():
        print(f"{name:<20} {row['found']:>4} of {row['planted']} found, smallest error {row['min_error']:.3g}")
    print(f"{'all faults':<20} {results.found.total():>4} of {results.planted.total()} found")
    print(f"{'false findings':<20} {outcomes['wrong']:>4} of {len(results.honest)}, and {outcomes['untested']} too noisy to tell")
    print(f"The largest honest error was {max_error:.3f}. The threshold is at least {MIN_THRESHOLD}.")
    print(f"At --audit-rate {_RECOMMENDED_RATE}, audits would add {share:.2%} to the CPU time of prefill.")
