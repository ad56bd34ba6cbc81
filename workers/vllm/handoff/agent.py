"""Connects one vLLM rank to the hand-off code that all engines share, in :mod:`kvferry.workers.handoff`.

The engine thread calls these methods a few times per step. They block only in empty steps, and in steps that compute the end of a
prompt while its prefix arrives (split prefill). vLLM keeps a request's blocks until its hand-off is reported as finished. The
rank reports that once no peer can access the blocks, or once it has asked the scheduler to keep them allocated.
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
from kvferry.workers.attachment import Attachment
from kvferry.workers.handoff.link import Link
from kvferry.workers.handoff.memory import ArenaMemory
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

# How long an empty step waits for KV to arrive. Without the wait, the engine would spin and take CPU from prefill. The wait also
# delays new requests, so it is no longer than a short step.
_IDLE_STEP_SECONDS = 0.005
# How long a step waits for the next layer of a prefix that a prefill instance is still computing (split prefill). The wait blocks
# the whole step. Large models on CPUs need about a second per layer.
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
        worker: The role, model, fingerprint and KV layout that the rank announces to its sidecar. The layout is that of one
            shard.
        shards: How the rank divides its KV heads for hand-offs. There is one shard unless ``max_tp_size`` is set.
        groups: Number of layers in each KV cache group. By default, all layers form one group.
        local_rank: The rank's index among those that share its sidecar.
        wants_store: Whether to ask the sidecar for a store pool.
        store: The store pool to request from the sidecar, or the reason why the engine cannot use one.
        topology: The rank's coordinates in all kinds of parallelism. By default, there is only the tensor parallelism of
            ``shards``.
        device_cache: The KV cache, if it is on a device. ``worker`` then has the layout of its staging pool.
        rank_offset: Added to the local and data-parallel ranks under which the sidecar knows this agent.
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
        rank_offset: int = 0,
    ) -> None:
        self._topology = topology = topology or Topology(shards.rank, shards.ranks)
        self._shards = shards
        num_stages = topology.pp_size * topology.pcp_size
        rank = OpenRank(
            "vllm",
            topology.rank,
            rank_offset + local_rank,
            shards.ranks,
            shards.own,
            wants_store,
            num_stages,
            rank_offset + (topology.dp_rank or 0),
            store.num_ranks,
            store.first_rank,
            store.obstacle,
            worker.pci_address,
            store.is_block_major,
            supports_growth=True,
        )
        self.num_requests = 0  # Each step updates this count of the engine's unfinished requests.
        # The rank's state for split prefill, in which the decode instance computes a prompt's end. It is created on first use.
        self.split: SplitWorker | None = None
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
        """Tracks which layers of a prompt's prefix have arrived, while this step computes the prompt's end (split prefill)."""
        return self._start_split().prefix

    def change_fingerprint(self, fingerprint: Fingerprint) -> None:
        """Attach to the sidecar again under a new fingerprint, and withdraw all KV that was computed under the old one."""
        self._offers.withdraw_all()
        super().change_fingerprint(fingerprint)

    def begin(self, plan: StepPlan) -> None:
        """Start an engine step: make the KV of its new prefills available to decode instances, and withdraw aborted ones.

        On a decode engine, this tells prefill instances which prompts' KV they can free, and which they must keep longer.
        """
        self._offers.begin(plan)
        for request in plan.failed:
            self._loads.abort(request, CancelledByCallerError("the load has failed on another rank"))
        for request in plan.preempted:
            self._loads.preempt(request)
        for method, sources in ((api.DECLINE, plan.declined), (api.RENEW, plan.renewed)):
            # Each of the prefill instance's sidecars must be told only once to free or keep a prompt's KV. All decode ranks run
            # this code, so they divide the sidecars' addresses among themselves round-robin.
            for source in sources:
                addresses = list(dict.fromkeys(source.addresses))[self._topology.rank :: self._topology.num_ranks]
                self.notify(method, source.name, addresses)

    def send_first_tokens(self) -> None:
        """Make this rank's future hand-offs of whole prompts stay open until their first sampled token has been sent too."""
        self._offers.sends_tokens = True

    def list_token_senders(self) -> dict[str, Callable[[bytes], None]]:
        """Return, for each request whose prefill this step completes, a function that adds its first token to its hand-off."""
        return self._offers.list_token_senders()

    def abandon_prefills(self) -> None:
        """Stop offering the KV of unfinished prefills, and wait until no device-to-host copy reads their blocks."""
        self._offers.abandon_unfinished()

    def load(self, loads: Collection[Load]) -> None:
        """Start receiving KV from prefill instances."""
        prefix = self.prefix if any(load.in_step for load in loads) else None
        self._loads.start(loads, prefix)
        # If this step would block on KV that is still arriving (split prefill) and the sidecar connection is lost, abort that
        # load now. Loads of a lost sidecar otherwise end only at the start of the next step, so this step would wait forever.
        if prefix and self.connection.is_lost:
            prefix.give_up()

    def note_step(self) -> None:
        """Record a device event before this engine step queues its kernels, so that later KV transfers can overlap them.

        A transfer that starts in the next step waits only for this event, unless it touches this step's blocks.

        Call this after starting this step's own KV loads. They need the previous step's event, which this call replaces.
        """
        self._loads.note_step()

    def query_split_points(self, prompts: Collection[SplitQuery]) -> None:
        """Ask prefill instances how many tokens of each prompt they compute in a split prefill. Only rank 0 asks."""
        self._start_split().queries.start(() if self._topology.rank else prompts)

    def take_split_points(self) -> dict[RequestId, int]:
        """Return and clear the prefill instances' answers on how many leading tokens of each request's prompt they compute."""
        return {} if self.split is None else self.split.queries.take()

    def wait_for_layers(self, layers: float) -> None:
        """Block until ``layers`` layers of the split prefill's prefix have arrived, or its transfer has ended.

        In a split prefill, the decode instance computes the end of a prompt while the KV of its prefix is still arriving.
        """
        while self.split is not None and (late := self.split.prefix.wait(layers, _LAYER_SECONDS)) is not None:
            self._loads.abort(late, DeadlineExceededError(f"split prefill timed out waiting {_LAYER_SECONDS:g} s for a layer"))

    def take_lost(self) -> tuple[BlockId, ...]:
        """Wait for a split prefill's KV transfer to end, and return the blocks that the model used but that never fully arrived.

        In a split prefill, the decode instance computes the end of a prompt while the KV of its prefix is still arriving.
        """
        if self.split is None:
            return ()
        self.wait_for_layers(inf)
        lost = self.split.prefix.take_lost()
        return lost.blocks[lost.cached_tokens // self._block_tokens :] if lost else ()

    def layer_written(self, group: int = 0) -> None:
        """Report that the next layer has been computed, so that its KV can be sent.

        This has an effect only if the KV cache has one group and is in the sidecar's shared memory.
        """
        if self._is_layerwise:
            self._offers.layer_written()

    def end(self) -> list[Future[None]]:
        """Report that the step has computed all layers. Return the device-to-host copies that still read its blocks."""
        return self._offers.end()

    def wait_for_loads(self) -> None:
        """Wait briefly for incoming KV or for a prefill instance's reply. Return at once if neither is pending.

        A reply is pending when this decode instance shares a prompt's prefill, and has asked how many tokens the prefill instance
        will compute.
        """
        queries = self.split and self.split.queries
        if (self._loads.is_pending or (queries and queries.pending)) and not (queries and queries.results):
            self._loads.wait(_IDLE_STEP_SECONDS)

    @property
    def may_have_finished(self) -> bool:
        """Whether the caller should poll for finished transfers.

        It should if a KV load has ended, or if a finished prefill still keeps its blocks for a decode instance.
        """
        return self._loads.has_ended or self._offers.num_kept > 0

    def take_finished(self, finished: Collection[str]) -> FinishedTransfers:
        """Return the KV sends and loads that have ended, and forget them so that each is reported only once.

        ``finished`` has the IDs of the requests that vLLM has finished since the last call.
        """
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
        """Connect to a new sidecar session, and cancel the outgoing hand-offs that were lost with the previous one.

        A decode instance that got its request while the prefill was still running would otherwise keep waiting for that KV.
        """
        link = super()._connect(attachment)
        endpoint = self.endpoint
        is_relayed = not self.endpoint.is_direct
        for name in self._offers.list_unread():
            call = endpoint.call(endpoint.address, api.DECLINE, name, self.load_seconds, is_relayed=is_relayed)
            self.tasks.submit(call)
        return link

    async def _get_load(self, _: Empty, __: rpc.Call) -> WorkerLoad:
        """Tell a draining sidecar how many requests are unfinished, and how many finished ones keep KV for a decode instance."""
        return WorkerLoad(self.num_requests, self._offers.num_kept)
