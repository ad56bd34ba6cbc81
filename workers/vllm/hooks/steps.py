"""What vLLM carries between the scheduler's connector and those of the ranks, besides a ``RankReport``."""

from __future__ import annotations

from dataclasses import dataclass, field

from kvferry.workers.vllm.compat import api
from kvferry.workers.vllm.identity.weights import WeightReport, WeightView
from kvferry.workers.vllm.messages.audit import SketchTask
from kvferry.workers.vllm.messages.first_token import StepTokens
from kvferry.workers.vllm.metadata import SidecarStatus, StepPlan


@dataclass
class StepMetadata(api.KVConnectorMetadata):
    """Sent from the scheduler to each rank with every step.

    Attributes:
        plan: The step's transfers, or None in the common case that it has none.
        is_idle: Whether the step computes no tokens.
        num_requests: Number of unfinished requests in the engine.
        traces: The trace headers of the requests that arrived since the last step.
        may_block: Whether the rank should block instead of spinning for the next step.
        sketches: The KV audit tasks that the ranks start or cancel in the step.
        number: The step's sequence number, with which a rank reports the step at which its weights changed.
    """

    plan: StepPlan | None
    is_idle: bool
    weights: WeightView = field(default_factory=WeightView)
    num_requests: int = 0
    traces: dict[str, dict[str, str]] = field(default_factory=dict)
    may_block: bool = False
    sketches: tuple[SketchTask, ...] = ()
    number: int = 0
    first_tokens: StepTokens | None = None


@dataclass
class RankHandshake(api.KVConnectorHandshakeMetadata):
    """Sent from each rank to the scheduler at start-up."""

    sidecars: dict[int, SidecarStatus]
    weights: tuple[WeightReport, ...] = ()
