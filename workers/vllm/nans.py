"""Keeps a request's NaNs from other requests, and computes it again.

The ranks name the requests that had NaN in a step. What those have computed in it is neither cached, stored nor offered. Their
earlier blocks may be shared, and are dropped only if the ranks find NaN or infinity in them. A client that provokes NaN thus
drops nothing but its own KV.

The request is first computed again with what remains in the prefix cache. If that fails too, it is computed without any cached
KV, in case the ranks cannot read the bad blocks. A request that has NaN even then goes on as it would without kvferry.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from kvferry.common import logs
from kvferry.common.protocol.features import OptionalFeature
from kvferry.types import RequestId
from kvferry.workers.engine_check import intercept
from kvferry.workers.features.declarations import FeatureUnavailableError
from kvferry.workers.vllm.audit.layers import describe_layers
from kvferry.workers.vllm.compat import nans as compat
from kvferry.workers.vllm.compat.runtime import require_on_stack
from kvferry.workers.vllm.compat.zeroing import BlockZeroing
from kvferry.workers.vllm.hooks.events import SchedulerHooks, WorkerHooks

if TYPE_CHECKING:
    from kvferry.workers.vllm.compat.types import Request, Step
    from kvferry.workers.vllm.hooks.contexts import SchedulerContext, WorkerContext
    from kvferry.workers.vllm.worker_side import WorkerSide

log = logging.getLogger(__name__)

_METHOD = "kvferry_find_bad_blocks"


@dataclass(slots=True)
class _Recovery:
    """The state of a request that has had NaN.

    Attributes:
        has_hit: Whether its latest attempt reuses cached KV.
        is_isolated: Whether it can reuse only its own.
        is_hopeless: Whether it has had NaN again without that of others.
    """

    has_hit: bool = False
    is_isolated: bool = False
    is_hopeless: bool = False


class NanRecovery(SchedulerHooks):
    """Create it while vLLM creates its scheduler. The connector API sees a step only after its tokens have been output."""

    def __init__(self, context: SchedulerContext) -> None:
        self._side = context.side
        self._pool = context.block_pool
        self._groups = context.setup.groups.members
        parallel = context.setup.vllm_config.parallel_config
        # Where each rank has a scheduler of its own, they must decide alike, and cannot see each other's blocks.
        self._may_read_blocks = parallel.distributed_executor_backend != "external_launcher"
        self._core = require_on_stack("EngineCore")
        self._scheduler = require_on_stack("Scheduler")
        self._zeroing = BlockZeroing()
        self._recoveries: dict[str, _Recovery] = {}
        self._num_new = 0
        intercept(self._scheduler, "update_from_output", self._check_step)

    def note_lookup(self, request: Request, num_cached: int) -> None:
        if (recovery := self._recoveries.get(request.request_id)) is not None:
            recovery.has_hit = num_cached > 0

    def finish_request(self, request: Request, _: object) -> None:
        self._recoveries.pop(request.request_id, None)

    def take_counts(self) -> dict[str, int]:
        counts = {"nan_requests": self._num_new} if self._num_new else {}
        self._num_new = 0
        return counts

    def _check_step(self, original: Callable[..., Any], /, step: Step, output: Any, *args: Any, **kwargs: Any) -> Any:
        flags = output.num_nans_in_logits
        if flags and any(flags.values()):
            self._zeroing.enable()
            # Each restart puts its request at the head of the queue.
            for name in reversed(step.num_scheduled_tokens):
                if flags.get(name):
                    self._contain(RequestId(name))
        return original(step, output, *args, **kwargs)

    def _contain(self, name: RequestId) -> None:
        request = self._side.requests.get(name)
        if request is None or request.num_stale_output_tokens:
            # It has ended or was preempted during the step. The next request that hits its blocks will find them bad.
            self._side.store.abandon(name)
            if request is not None:
                request.drop_stale_output = True
            return
        recovery = self._recoveries.get(name)
        if recovery is not None and recovery.is_hopeless:
            return
        new, earlier = self._split_blocks(request)
        self._pool.evict_blocks(new)
        if recovery is not None and name in self._side.prefills:
            return
        bad = self._find_bad_blocks(earlier)
        self._pool.evict_blocks(set(bad))
        self._side.store.abandon(name, bad.values())
        action = self._recover(request, recovery)
        log.warning("a request has computed NaN; %s: %s", action, logs.shown(request=name, bad_cached_blocks=len(bad)))

    def _recover(self, request: Request, recovery: _Recovery | None) -> str:
        """Take the next measure for a request whose bad blocks have been dropped, and describe it."""
        name = RequestId(request.request_id)
        if recovery is None:
            self._recoveries[name] = _Recovery()
            self._num_new += 1
            if name in self._side.prefills:  # Some of its KV may have left already, so it cannot start again.
                self._side.withhold_handoff(name)
                return "its decode instance will compute it again"
        else:
            recovery.is_hopeless = recovery.is_isolated or not recovery.has_hit
            recovery.is_isolated = True
            self._side.isolate_request(name)
            if recovery.is_hopeless:
                return "it does so without cached KV too, and goes on"
        compat.restart_request(self._scheduler, request)
        return "computing it again"

    def _split_blocks(self, request: Request) -> tuple[set[int], list[dict[int, int]]]:
        """Return the blocks that a request's steps in flight write, and each group's earlier ones with their first tokens."""
        num_settled = compat.count_settled_tokens(request)
        tables = self._scheduler.kv_cache_manager.get_block_ids(request.request_id)
        new = set()
        earlier = []
        for group, table in zip(self._groups, tables, strict=True):
            starts = {}
            for position, block in enumerate(table if group.is_cached and not group.is_ring else ()):
                if self._pool.blocks[block].is_null:
                    continue
                if position < num_settled // group.block_tokens:
                    starts[block] = position * group.block_tokens
                else:
                    new.add(block)
            earlier.append(starts)
        return new, earlier

    def _find_bad_blocks(self, groups: Sequence[dict[int, int]]) -> dict[int, int]:
        """Return the entries of ``groups`` in whose blocks a rank finds NaN or infinity. This waits for the ranks."""
        if not (self._may_read_blocks and any(groups)):
            return {}
        # Call the class's method, because the patches of the object would take this call for a possible weight update.
        replies = type(self._core).collective_rpc(self._core, _ask_rank, args=([list(each) for each in groups],))
        found = set().union(*replies)
        bad: dict[int, int] = {}
        for starts in groups:
            bad |= {block: starts[block] for block in starts.keys() & found}
        return bad


def start_in_rank(context: WorkerContext) -> None:
    setup = context.setup
    if setup.vllm_config.model_config.runner_type != "generate":
        raise FeatureUnavailableError("a pooling model samples no tokens", is_expected=True)
    worker = require_on_stack("WorkerBase")

    def find_bad_blocks(groups: Sequence[Sequence[int]]) -> set[int]:
        layers = describe_layers(setup.vllm_config, setup.kv_cache_config, context.kv_caches, context.topology)
        found: set[int] = set()
        for members, blocks in zip(layers, groups, strict=True):
            for layer in members if blocks else ():
                found.update(layer.find_non_finite(blocks))
        return found

    compat.report_nans(worker.model_runner)
    setattr(worker, _METHOD, find_bad_blocks)


def guard_rank(context: WorkerContext, _: str) -> WorkerHooks | None:
    """Keep KV that nothing checks out of the store, unless the operator has chosen to do without the check."""
    return None if OptionalFeature.NAN_RECOVERY in context.features.left_out else _ReadOnlyStore()


class _ReadOnlyStore(WorkerHooks):
    def attach(self, side: WorkerSide) -> None:
        side.may_write_store = False


def _ask_rank(worker: Any, groups: Sequence[Sequence[int]]) -> list[int]:
    """Return a rank's bad blocks. An error would end the engine, which may merely have no device memory left."""
    try:
        return list(getattr(worker, _METHOD)(groups))
    except Exception:
        log.exception("cannot search the KV cache for NaNs")
        return []
