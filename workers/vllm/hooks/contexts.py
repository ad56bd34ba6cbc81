"""What a feature gets when it starts in the scheduler or in a rank."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvferry.workers.device.page_tables import PageTableBudget
from kvferry.workers.features.feature_set import FeatureSet
from kvferry.workers.vllm.compat.types import BlockPool
from kvferry.workers.vllm.hooks.setup import Setup
from kvferry.workers.vllm.identity.rank import RankWeights
from kvferry.workers.vllm.scheduler_side import SchedulerSide
from kvferry.workers.vllm.topology import Topology

if TYPE_CHECKING:
    import torch


@dataclass(frozen=True, slots=True)
class SchedulerContext:
    """What a feature gets when it starts in the scheduler, whose constructor is then on the stack."""

    setup: Setup
    side: SchedulerSide
    block_pool: BlockPool
    features: FeatureSet


@dataclass(slots=True)
class WorkerContext:
    """What a feature gets when it starts in a rank, whose worker is then on the stack.

    A feature may set ``weights`` and ``page_tables``. The core otherwise assumes fixed weights and the minimum budget.
    """

    setup: Setup
    topology: Topology
    kv_caches: dict[str, torch.Tensor]
    features: FeatureSet
    weights: RankWeights | None = None
    page_tables: PageTableBudget = field(default_factory=PageTableBudget)
