"""Runs the audit's own projection, rule and budget on KV whose faults are known."""

from __future__ import annotations

import json
import random
import statistics
import sys
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Any

from kvferry.bench.validation import require_at_least
from kvferry.common.protocol.sketches import Outcome, Verdict
from kvferry.errors import ConfigError
from kvferry.router.audit.sampling import OVERHEAD_TOKENS, Budget
from tests.benchmarks.audit.config import PRECISIONS, BenchAuditConfig
from tests.benchmarks.audit.samples import BLOCK_TOKENS, HEALTHY_SETUPS, Subject
from tests.benchmarks.audit.trials import Trials, count_outcomes

_RECOMMENDED_RATE = 0.005
_NUM_REPLAYED = 50_000


def run(config: BenchAuditConfig) -> int:
    require_at_least(2 * BLOCK_TOKENS + 1, input_tokens=config.input_tokens)
    subject = Subject(config.model)
    if config.input_tokens > subject.max_tokens:
        raise ConfigError(f"--input-tokens must be at most {subject.max_tokens} for this model")
    results = [Trials(each, subject.details) for each in PRECISIONS if config.precision in (each, "all")]
    try:
        for trials in results:
            for sample in subject.draw_samples(trials.precision, config.prompts, config.input_tokens, config.seed):
                trials.add(sample)
                print(f"{trials.precision:<8} {trials.num_prompts:>4} of {config.prompts} prompts", end="\r", file=sys.stderr)
    finally:  # An interrupted run shows what it has.
        started = [each for each in results if each.healthy]
        summaries = {each.precision: _summarize([each]) for each in started}
        if started and config.json:
            print(json.dumps(_summarize(started) | {"precisions": summaries}))
        else:
            for precision, summary in summaries.items():
                _print_summary(precision, summary)
    return 0


def _summarize(results: Sequence[Trials]) -> dict[str, Any]:
    healthy: list[Verdict] = []
    costs: list[tuple[int, int]] = []
    faulty: dict[str, list[Verdict]] = defaultdict(list)
    for trials in results:
        healthy += trials.healthy
        costs += trials.costs
        for name, verdicts in trials.faulty.items():
            faulty[name] += verdicts
    return {
        "prompts": sum(each.num_prompts for each in results),
        "honest": Counter(each.outcome.value for each in healthy),
        "max_honest_error": max(each.max_error for each in healthy),
        "faults": {name: _summarize_fault(verdicts) for name, verdicts in faulty.items()},
        "min_block_fault": statistics.median(each.min_block_fault for each in healthy),
        "recomputations": statistics.fmean(count for _, count in costs),
        "share_of_prefill": _replay_costs(costs),
    }


def _summarize_fault(verdicts: Sequence[Verdict]) -> dict[str, float]:
    min_error = min(sys.float_info.max, *(each.max_error for each in verdicts))
    return {"planted": len(verdicts), "found": count_outcomes(verdicts)[Outcome.WRONG], "min_error": min_error}


def _replay_costs(costs: Sequence[tuple[int, int]]) -> float:
    """Return the audits' share of prefilled tokens, if the router samples such prompts."""
    rng = random.Random(0)
    budget = Budget(_RECOMMENDED_RATE)
    num_served = 0
    num_recomputed = 0
    for num_tokens, count in rng.choices(costs, k=_NUM_REPLAYED):
        if rng.random() < _RECOMMENDED_RATE and budget.is_available:
            budget.spend(count * num_tokens + OVERHEAD_TOKENS)
            num_recomputed += count * num_tokens
        budget.earn(num_tokens)
        num_served += num_tokens
    return num_recomputed / num_served


def _print_summary(precision: str, summary: dict[str, Any]) -> None:
    honest = summary["honest"]
    print(f"{precision}: {summary['prompts']} prompts, each with {len(HEALTHY_SETUPS)} healthy computations")
    print(f"  {'healthy':<20} {honest['right']:>4} right, {honest['untested']} not tested, {honest['wrong']} wrong")
    for name, row in summary["faults"].items():
        print(f"  {name:<20} {row['found']:>4} of {row['planted']} found")
    print(f"  The worst healthy page was off by {summary['max_honest_error']:.0%}.")
    print(
        f"  An audit resolved {summary['min_block_fault']:.1%} in a block, with {summary['recomputations']:.2f} recomputations."
    )
    print(f"  At --audit-rate {_RECOMMENDED_RATE}, audits would add {summary['share_of_prefill']:.2%} to the prefilled tokens.")
