"""Connects one vLLM rank to the hand-off code that all engines share, in :mod:`kvferry.workers.handoff`.

The engine thread calls these methods a few times per step. They block only in empty steps. vLLM keeps a request's blocks until
its hand-off is reported as finished. The rank reports that once no peer can access the blocks, or once it has asked the scheduler
to keep them allocated.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future
from typing import NamedTuple

from kvferry.common.protocol.generation import WorkerLoad
from kvferry.control import Empty, OpenRank
from kvferry.errors import CancelledByCallerError
from kvferry.keys import Fingerprint
from kvferry.node import WorkerInfo
from kvferry.proto.codec import rpc
from kvferry.transfer.exchange.messages import Decline, Renew, WithdrawName
from kvferry.types import Role
from kvferry.workers.attachment import Attachment
from kvferry.workers.handoff.link import Link
from kvferry.workers.handoff.memory import ArenaMemory
from kvferry.workers.vllm.handoff.device_cache import DeviceCache
from kvferry.workers.vllm.handoff.loads import FinishedTransfers, Loads
from kvferry.workers.vllm.handoff.offers import Offers
from kvferry.workers.vllm.metadata import Load, StepPlan
from kvferry.workers.vllm.settings import Settings
from kvferry.workers.vllm.sidecar.runtime import Runtime
from kvferry.workers.vllm.topology import Topology

# How long an empty step waits for KV to arrive. Without the wait, the engine would spin and take CPU from prefill. The wait also
# delays new requests, so it is no longer than a short step.
_IDLE_STEP_SECONDS = 0.005


class StoreRequest(NamedTuple):
    """Describes the store pool that a rank requests from its sidecar. These fields become part of :class:`OpenRank`."""

    num_ranks: int = 0
    first_rank: int = 0
    obstacle: str = ""
    is_block_major: bool = False


class TransferAgent(Runtime):
    """Sends and receives the KV of one rank, between :meth:`start` and :meth:`close`.

    Args:
        worker: The role, model, fingerprint and KV layout that the rank announces to its sidecar.
        groups: Number of layers in each KV cache group. By default, all layers form one group.
        local_rank: The rank's index among those that share its sidecar.
        wants_store: Whether to ask the sidecar for a store pool.
        store: The store pool to request from the sidecar, or the reason why the engine cannot use one.
        topology: The rank's coordinates in all kinds of parallelism. By default, there is only the tensor parallelism of
            the layout of ``worker``.
        device_cache: The KV cache, if it is on a device. ``worker`` then has the layout of its staging pool.
        rank_offset: Added to the local and data-parallel ranks under which the sidecar knows this agent.
    """

    def __init__(
        self,
        settings: Settings,
        worker: WorkerInfo,
        groups: Sequence[int] = (),
        *,
        local_rank: int = 0,
        wants_store: bool = False,
        store: StoreRequest = StoreRequest(),  # noqa: B008 (frozen)
        topology: Topology | None = None,
        device_cache: DeviceCache | None = None,
        rank_offset: int = 0,
    ) -> None:
        self._topology = topology = topology or Topology(worker.layout.tp_rank, worker.layout.tp_size)
        num_stages = topology.pp_size * topology.pcp_size
        rank = OpenRank(
            "vllm",
            topology.rank,
            rank_offset + local_rank,
            topology.tp_size,
            wants_store,
            num_stages,
            rank_offset + (topology.dp_rank or 0),
            store.num_ranks,
            store.first_rank,
            store.obstacle,
            worker.pci_address,
            store.is_block_major,
        )
        self.num_requests = 0  # Each step updates this count of the engine's unfinished requests.
        memory, direct = (ArenaMemory(), None) if device_cache is None else (device_cache.memory, device_cache.direct)
        if device_cache is not None:
            device_cache.memory.slots.expects_receives = worker.role is not Role.PREFILL
        super().__init__(settings, worker, rank, memory, self._get_load, direct)
        self._block_tokens = worker.layout.block_tokens
        self._is_layerwise = device_cache is None and len(groups) <= 1
        self._offers = Offers(self.engine, device_cache, settings.keep_seconds, topology.rank)
        self._loads = Loads(self, device_cache, worker.layout, topology)

    @property
    def address(self) -> str:
        """The HOST:PORT at which decode instances request this rank's KV. Empty while its sidecar is unavailable."""
        return self.endpoint.address if self.has_sidecar() else ""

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
        for action, sources in ((Decline, plan.declined), (Renew, plan.renewed)):
            # Each prefill rank must be told only once to free or keep a prompt's KV. All decode ranks run this code, so they
            # divide the prefill ranks among themselves round-robin.
            for source in sources:
                self.notify(action, source, range(self._topology.rank, len(source.addresses), self._topology.num_ranks))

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
        self._loads.start(loads)

    def note_step(self) -> None:
        """Record a device event before this engine step queues its kernels, so that later KV transfers can overlap them.

        A transfer that starts in the next step waits only for this event, unless it touches this step's blocks.

        Call this after starting this step's own KV loads. They need the previous step's event, which this call replaces.
        """
        self._loads.note_step()

    def layer_written(self) -> None:
        """Report that the next layer has been computed, so that its KV can be sent.

        This has an effect only if the KV cache has one group and is in the sidecar's shared memory.
        """
        if self._is_layerwise:
            self._offers.layer_written()

    def end(self) -> list[Future[None]]:
        """Report that the step has computed all layers. Return the device-to-host copies that still read its blocks."""
        return self._offers.end()

    def wait_for_loads(self) -> None:
        """Wait briefly for incoming KV. Return at once if none is pending."""
        if self._loads.is_pending:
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
        return self._loads.take_finished(finished, self._offers.take_sent(finished))

    def _connect(self, attachment: Attachment) -> Link:
        """Connect to a new sidecar session, and cancel the outgoing hand-offs that were lost with the previous one.

        A decode instance that got its request while the prefill was still running would otherwise keep waiting for that KV.
        """
        link = super()._connect(attachment)
        if unread := self._offers.list_unread():
            link.send([WithdrawName(name) for name in unread])
        return link

    async def _get_load(self, _: Empty, __: rpc.Call) -> WorkerLoad:
        """Tell a draining sidecar how many requests are unfinished, and how many finished ones keep KV for a decode instance."""
        return WorkerLoad(self.num_requests, self._offers.num_kept)
