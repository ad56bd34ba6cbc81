"""Describes how each pool is split between prefill and decode, and which split would be better. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from kvferry.common.metrics import Metrics
from kvferry.proto import admin_pb2 as pb
from kvferry.router.api.labels import UNKNOWN_MODEL
from kvferry.router.fleet.instances import VLLM
from kvferry.router.scheduling.duties.advice import advise_split
from kvferry.router.scheduling.duties.pools import Pool
from kvferry.types import Role

# A smaller gain is within the error of the estimate.
_MIN_GAIN = 1.05
# Advice needs attention from this gain, if the load takes this part of either role's instances.
_LARGE_GAIN = 1.3
_HIGH_UTILIZATION = 0.7
_GAUGES = ("duty_instances", "tpot_objective_seconds", "advised_instances", "advised_gain")


def describe_splits(pools: Iterable[Pool], given_objective: float) -> list[pb.PoolSplit]:
    """Describe the pools by model, the largest of each first. ``given_objective`` is ``--tpot-objective``, or 0."""
    ordered = sorted(pools, key=lambda each: (each.model, -len(each.records)))
    return [_describe_split(pool, given_objective) for pool in ordered]


def list_split_warnings(splits: Iterable[pb.PoolSplit]) -> Iterator[pb.ClusterWarning]:
    for split in splits:
        if split.advice.needs_attention:
            message = f"Model {split.model} is under pressure. {split.advice.summary}"
            if split.engine == VLLM:
                message += " One pool of role both needs no such choice."
            yield pb.ClusterWarning(severity="warning", message=message, model=split.model)


def export_split_metrics(splits: Sequence[pb.PoolSplit], metrics: Metrics) -> None:
    """Set the gauges. If a model has several pools, as during a rollout, the objective and the advice are the first one's."""
    gauges = duties, objectives, advised, gains = [metrics.gauge(name) for name in _GAUGES]
    for gauge in gauges:
        gauge.clear()
    models = set()
    for split in splits:
        model = split.model
        if split.has_duties:
            for duty, count in (("prefill", split.num_prefill_duty), ("decode", split.num_decode_duty)):
                duties.labels(model, duty).inc(count)
                metrics.counter("duty_changes").labels(model, duty)  # A rate needs a series that starts at 0.
        if model in models:
            continue
        models.add(model)
        objectives.labels(model, "given" if split.is_objective_given else "derived").set(split.tpot_objective_seconds)
        if split.HasField("advice"):
            advised.labels(model, "prefill").set(split.advice.num_prefill)
            advised.labels(model, "decode").set(split.advice.num_decode)
            gains.labels(model).set(split.advice.gain)


def _describe_split(pool: Pool, given_objective: float) -> pb.PoolSplit:
    roles = Counter(each.instance.role for each in pool.records)
    duties = Counter(each.duty for each in pool.records)
    return pb.PoolSplit(
        model=pool.model or UNKNOWN_MODEL,
        engine=pool.records[0].instance.kv_format.engine,
        num_prefill=roles[Role.PREFILL],
        num_decode=roles[Role.DECODE],
        num_both=roles[Role.BOTH],
        has_duties=pool.has_duties,
        num_prefill_duty=duties[Role.PREFILL],
        num_decode_duty=duties[Role.DECODE],
        tpot_objective_seconds=pool.tpot_objective,
        is_objective_given=pool.tpot_objective == given_objective,
        advice=_describe_advice(pool, roles[Role.PREFILL], roles[Role.DECODE]),
    )


def _describe_advice(pool: Pool, num_prefills: int, num_decodes: int) -> pb.SplitAdvice | None:
    advice = advise_split(pool.records, pool.needs, prefills_on_decodes=pool.prefills_on_decodes)
    if advice is None:
        return None
    if advice.gain < _MIN_GAIN:
        summary = "The present split suits the load."
        return pb.SplitAdvice(num_prefill=num_prefills, num_decode=num_decodes, gain=1.0, summary=summary)
    load = pool.needs.load
    utilization = max(load.prefill / num_prefills, load.decode / num_decodes)
    summary = (
        f"{advice.num_prefills} prefill and {advice.num_decodes} decode would sustain about {advice.gain:.1f} times "
        f"the rate of {num_prefills} and {num_decodes}."
    )
    return pb.SplitAdvice(
        num_prefill=advice.num_prefills,
        num_decode=advice.num_decodes,
        gain=advice.gain,
        summary=summary,
        needs_attention=advice.gain >= _LARGE_GAIN and utilization >= _HIGH_UTILIZATION,
    )
