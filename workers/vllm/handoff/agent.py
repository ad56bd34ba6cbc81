"""Adapts one vLLM rank to the hand-off engine.

The engine thread calls these methods a few times per step. During steps, only split prefill and idle steps block. vLLM owns the
blocks and keeps them until a hand-off is reported as finished, which happens once no peer can access them, or once the scheduler
is asked to keep them allocated.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from kvferry.common.protocol.generation import WorkerLoad
from kvferry.control import Empty, OpenRank
from kvferry.errors import CancelledByCallerError, DeadlineExceededError
from kvferry.keys import Fingerprint
from kvferry.node import WorkerInfo
from kvferry.proto.codec import api, rpc
from kvferry.types import BlockId, RequestId, Role
from kvferry.workers.handoff.link import Link
from kvferry.workers.handoff.memory import ArenaMemory
from kvferry.workers.session.attachment import Attachment
from kvferry.workers.vllm.extras import start_split_worker
from kvferry.workers.vllm.handoff.device_cache import DeviceCache
from kvferry.workers.vllm.handoff.loads import FinishedTransfers, Loads
from kvferry.workers.vllm.handoff.offers import Offers
from kvferry.workers.vllm.metadata import Load, SplitQuery, StepPlan
from kvferry.workers.vllm.settings import Settings
from kvferry.workers.vllm.sidecar.runtime import Runtime
from kvferry.workers.vllm.topology import Shards, Topology

if TYPE_CHECKING:
    from kvferry._released.vllm.split_worker import IncomingPrefix, SplitWorker

__all__ = ["FinishedTransfers", "StoreRequest", "TransferAgent"]

# An engine that only waits for KV runs empty steps in a busy loop and takes CPU from prefill. Sleeping in them also delays new
# requests, so the sleep is no longer than a short step.
_IDLE_STEP_SECONDS = 0.005
# Stall timeout of split prefill, which blocks the whole step. Large models on CPUs need about a second per layer.
_LAYER_SECONDS = 10.0


class StoreRequest(NamedTuple):
    """Describes the store pool that a rank requests from its sidecar. These fields become part of :class:`OpenRank`."""

    num_ranks: int = 0
    first_rank: int = 0
    obstacle: str = ""
    is_block_major: bool = False


class TransferAgent(Runtime):
    """Sends and receives the KV of one rank, between :meth:`start` and :meth:`close`.

    Args:
        worker: The rank's description, with the layout of one head shard.
        shards: The rank's head shards.
        groups: Number of layers in each KV cache group. By default, all layers form one group.
        local_rank: The rank's index among those that share its sidecar.
        wants_store: Whether to ask the sidecar for a store pool.
        store: Which pool to share, or why the engine cannot use one.
        topology: The rank's position. By default the engine has only the tensor parallelism of ``shards``.
        device_cache: The KV cache, if it is on a device. ``worker`` then has the layout of its staging pool.
    """

    def __init__(
        self,
        settings: Settings,
        worker: WorkerInfo,
        shards: Shards = Shards(),  # noqa: B008 (frozen)
        groups: Sequence[int] = (),
        *,
        local_rank: int = 0,
        wants_store: bool = False,
        store: StoreRequest = StoreRequest(),  # noqa: B008 (frozen)
        topology: Topology | None = None,
        device_cache: DeviceCache | None = None,
    ) -> None:
        self._topology = topology = topology or Topology(shards.rank, shards.ranks)
        num_stages = topology.pp_size * topology.pcp_size
        rank = OpenRank(
            "vllm",
            topology.rank,
            local_rank,
            shards.ranks,
            shards.own,
            wants_store,
            num_stages,
            topology.dp_rank or 0,
            store.num_ranks,
            store.first_rank,
            store.obstacle,
            worker.pci_address,
            store.is_block_major,
        )
        self.num_requests = 0  # Each step updates this count of the engine's unfinished requests.
        self.split: SplitWorker | None = None  # This state is created when the first split prefill starts.
        memory, direct = (ArenaMemory(), None) if device_cache is None else (device_cache.memory, device_cache.direct)
        if device_cache is not None:
            device_cache.memory.slots.expects_receives = worker.role is not Role.PREFILL
        super().__init__(settings, worker, rank, memory, self._get_load, self._abort_prefix, direct)
        self._block_tokens = worker.layout.block_tokens
        self._is_layerwise = device_cache is None and len(groups) <= 1
        self._offers = Offers(self.engine, device_cache, shards, settings.keep_seconds, topology.rank)
        self._loads = Loads(self, device_cache, worker.layout, shards, topology)

    @property
    def address(self) -> str:
        """The HOST:PORT at which decode instances request this rank's KV. Empty while its sidecar is unavailable."""
        return self.endpoint.address if self.endpoint.is_direct or self.has_sidecar() else ""

    @property
    def prefix(self) -> IncomingPrefix:
        """The prefix that arrives during a split prefill."""
        return self._start_split().prefix

    def change_fingerprint(self, fingerprint: Fingerprint) -> None:
        """Attach to the sidecar again under a new fingerprint, and withdraw all KV that was computed under the old one."""
        self._offers.withdraw_all()
        super().change_fingerprint(fingerprint)

    def begin(self, plan: StepPlan) -> None:
        """Offer the prompts that this step starts, and withdraw or decline those that are no longer needed."""
        self._offers.begin(plan)
        for request in plan.failed:
            self._loads.abort(request, CancelledByCallerError("the load has failed on another rank"))
        for method, sources in ((api.DECLINE, plan.declined), (api.RENEW, plan.renewed)):
            for source in sources:  # Each rank notifies its share of the prefill instance's sidecars.
                addresses = list(dict.fromkeys(source.addresses))[self._topology.rank :: self._topology.num_ranks]
                self.notify(method, source.name, addresses)

    def send_first_tokens(self) -> None:
        """Make later hand-offs of whole prompts wait for their first token, which :meth:`list_token_senders` lets a step send."""
        self._offers.sends_tokens = True

    def list_token_senders(self) -> dict[str, Callable[[bytes], None]]:
        """Return the functions that set the metadata of the hand-offs whose prompts this step completes, by request."""
        return self._offers.list_token_senders()

    def abandon_prefills(self) -> None:
        """Withdraw the unfinished prefills, and wait until no download reads their blocks."""
        self._offers.abandon_unfinished()

    def load(self, loads: Collection[Load]) -> None:
        """Start receiving KV from prefill instances."""
        prefix = self.prefix if any(load.in_step for load in loads) else None
        self._loads.start(loads, prefix)
        # Without a sidecar, abort a split prefill's load. It would wait for the next step, while this step waits for it.
        if prefix and self.connection.is_lost:
            prefix.give_up()

    def note_step(self) -> None:
        """Report that a step is about to queue its kernels. Call this after starting its loads."""
        self._loads.note_step()

    def query_split_points(self, prompts: Collection[SplitQuery]) -> None:
        """Query prefill instances for their split points. Only rank 0 sends the queries."""
        self._start_split().queries.start(() if self._topology.rank else prompts)

    def take_split_points(self) -> dict[RequestId, int]:
        """Return and clear the split points received, as the number of tokens that the prefill instance computes."""
        return {} if self.split is None else self.split.queries.take()

    def wait_for_layers(self, layers: float) -> None:
        """Block until ``layers`` layers of the split prefill's prefix have arrived, or its transfer has ended."""
        while self.split is not None and (late := self.split.prefix.wait(layers, _LAYER_SECONDS)) is not None:
            self._loads.abort(late, DeadlineExceededError(f"split prefill timed out waiting {_LAYER_SECONDS:g} s for a layer"))

    def take_lost(self) -> tuple[BlockId, ...]:
        """Wait for the split prefill's transfer to end, and return the blocks that the step read but that are incomplete."""
        if self.split is None:
            return ()
        self.wait_for_layers(inf)
        lost = self.split.prefix.take_lost()
        return lost.blocks[lost.cached_tokens // self._block_tokens :] if lost else ()

    def layer_written(self, group: int = 0) -> None:
        """Report that the next layer has been computed. Only a cache with one group, in the arena, is sent layer by layer."""
        if self._is_layerwise:
            self._offers.layer_written()

    def end(self) -> list[Future[None]]:
        """Report that the step has computed all layers. Return the GPU downloads that still read its blocks."""
        return self._offers.end()

    def wait_for_loads(self) -> None:
        """Wait briefly for a pending load or split query. Return immediately if there is none."""
        queries = self.split and self.split.queries
        if (self._loads.is_pending or (queries and queries.pending)) and not (queries and queries.results):
            self._loads.wait(_IDLE_STEP_SECONDS)

    @property
    def may_have_finished(self) -> bool:
        """Whether a load has ended, or a finished request waits for the end of its hand-off."""
        return self._loads.has_ended or self._offers.num_kept > 0

    def take_finished(self, finished: Collection[str]) -> FinishedTransfers:
        """Return and clear the finished transfers. ``finished`` lists the requests that vLLM finished since the last call."""
        if self.split is not None:
            self.split.queries.pending.difference_update(finished)
        return self._loads.take_finished(finished, self._offers.take_sent(finished))

    def _start_split(self) -> SplitWorker:
        self.split = self.split or start_split_worker(self, self._loads.wake)
        return self.split

    def _abort_prefix(self) -> None:
        if self.split is not None:
            self.split.prefix.give_up()

    def _connect(self, attachment: Attachment) -> Link:
        """Connect to a new sidecar session, and cancel the offers that were lost with the previous one.

        Under concurrent dispatch, decode instances would otherwise keep waiting for those offers.
        """
        link = super()._connect(attachment)
        endpoint = self.endpoint
        is_relayed = not self.endpoint.is_direct
        for name in self._offers.list_unread():
            call = endpoint.call(endpoint.address, api.DECLINE, name, self.load_seconds, is_relayed=is_relayed)
            self.tasks.submit(call)
        return link

    async def _get_load(self, _: Empty, __: rpc.Call) -> WorkerLoad:
        """Tell a draining sidecar how many requests are unfinished, and how many finished ones still offer their KV."""
        return WorkerLoad(self.num_requests, self._offers.num_kept)
