"""The input of one comparison. Times are in seconds."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from kvferry.sim.config import Dispatch
from kvferry.sim.model.spec import ClusterSpec, Request
from kvferry.sim.model.timing import EngineSpec
from kvferry.sim.results import Objectives

WARM_UP = "warm-up"
QUIET = "quiet"
_MIN_TTFT_OBJECTIVE = 0.25  # No user notices less.


@dataclass(frozen=True)
class Phase:
    """Requests that arrive in one pattern, which ``load`` names. Those of a warm-up are not measured."""

    load: str
    requests: list[Request]
    note: str = ""

    @property
    def start(self) -> float:
        return self.requests[0].seconds


@dataclass(frozen=True)
class Scenario:
    """A fleet and its traffic.

    Attributes:
        objectives: They judge the goodput. No router is given them.
        traits: What it has turned on, for grouping results.
        working_set: What its conversations fit into and whether they share a prompt, if it was drawn for that.
    """

    name: str
    deployment: str
    cluster: ClusterSpec
    phases: list[Phase]
    objectives: Objectives
    num_routers: int = 1
    traits: tuple[str, ...] = ()
    dispatch: Dispatch = Dispatch.VLLM
    working_set: tuple[str, bool] | None = None

    @property
    def requests(self) -> list[Request]:
        return [request for phase in self.phases for request in phase.requests]

    def describe(self) -> str:
        cluster = self.cluster
        engine = cluster.engine
        goals = self.objectives
        lines = [
            f"{self.name}: {len(cluster.roles)} instances of {self.deployment}, {self.num_routers} router(s)",
            f"roles: {cluster.num_prefills} prefill, {cluster.num_decodes} decode, {cluster.num_pooled} both",
            f"traits: {', '.join(self.traits) or 'none'}",
            f"batch: {engine.max_sequences} sequences, {engine.max_batched_tokens} tokens, {engine.max_adapters} adapter(s)",
            f"KV: {engine.kv_tokens} tokens, {cluster.store_tokens} in a store, {cluster.nic_bandwidth * 8e-9:.0f} Gbit/s",
            f"lone step: {1000 * engine.time_step(1, 1000):.1f} ms for {engine.tokens_per_step:g} token(s)",
            f"objectives: TTFT {goals.ttft:.2f} s up to {goals.ttft_tokens} tokens, TPOT {1000 * goals.tpot:.1f} ms",
        ]
        for name, other in cluster.engines:
            lines.append(f"{name} has a lone step of {1000 * other.time_step(1, 1000):.1f} ms, {other.max_sequences} sequences")
        for name, factor, start, end in cluster.slowdowns:
            lines.append(f"{name} is {factor:g} times slower from {start:.1f} to {end:.1f} s")
        for name, seconds in cluster.cold_starts:
            lines.append(f"{name} joins at {cluster.grows_at:.1f} s, and its first step takes {seconds:g} s")
        lines += map(_describe_phase, self.phases)
        return "\n  ".join(lines)


def _describe_phase(phase: Phase) -> str:
    prompts = [each.num_prompt_tokens for each in phase.requests]
    outputs = [each.num_output_tokens for each in phase.requests]
    max_samples = max(each.num_samples for each in phase.requests)
    sizes = f"median (max) in {median(prompts):.0f} ({max(prompts)}), out {median(outputs):.0f} ({max(outputs)})"
    return f"{phase.start:7.1f} s {phase.load}: {len(prompts)} requests, {sizes}, n <= {max_samples}. {phase.note}"


def time_lone_prefill(engine: EngineSpec, request: Request) -> float:
    """Return a request's TTFT on an idle instance that caches none of it."""
    encoder_seconds = request.media.encoder_seconds if request.media else 0.0
    return engine.request_seconds + encoder_seconds + engine.time_prefill(0, request.num_prompt_tokens)


def time_lone_token(engine: EngineSpec, request: Request) -> float:
    """Return a request's TPOT on an idle instance."""
    mean_context = request.num_prompt_tokens + request.num_output_tokens / 2
    return engine.time_step(request.num_samples, request.num_samples * mean_context) / engine.tokens_per_step


def derive_objectives(engine: EngineSpec, requests: Sequence[Request], ttft_factor: float, tpot_factor: float) -> Objectives:
    """Return multiples of the median request's latencies on an idle instance."""
    ttft = ttft_factor * median(time_lone_prefill(engine, each) for each in requests)
    tpot = tpot_factor * median(time_lone_token(engine, each) for each in requests)
    num_tokens = round(median(each.num_prompt_tokens for each in requests))
    return Objectives(max(_MIN_TTFT_OBJECTIVE, ttft), num_tokens, tpot)
