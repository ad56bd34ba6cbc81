"""Runs one rank's hand-offs on an event loop in a background thread.

The engine thread calls the synchronous methods a few times per step. During steps, only split prefill and idle steps block. vLLM
owns the blocks and keeps them until a hand-off is reported as finished, which happens only after no peer can access them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

from kvferry.control import Empty, HandOver, OpenRank
from kvferry.generation import WorkerLoad
from kvferry.handoff import HandoffReport
from kvferry.keys import Fingerprint
from kvferry.node import WorkerInfo
from kvferry.proto.codec import api, rpc
from kvferry.types import BlockId, RequestId
from kvferry.workers.vllm.handoff.receiver import FinishedTransfers, Receiver
from kvferry.workers.vllm.handoff.runtime import Runtime
from kvferry.workers.vllm.handoff.sender import Sender
from kvferry.workers.vllm.metadata import Load, StepPlan
from kvferry.workers.vllm.settings import Settings
from kvferry.workers.vllm.shards import HeadShards
from kvferry.workers.vllm.split_scheduler import SplitQuery
from kvferry.workers.vllm.split_worker import IncomingPrefix
from kvferry.workers.vllm.staging.cache import DeviceCache
from kvferry.workers.vllm.staging.receiver import StagedReceiver
from kvferry.workers.vllm.staging.sender import StagedSender
from kvferry.workers.vllm.topology import Topology

__all__ = ["FinishedTransfers", "TransferAgent"]


class TransferAgent:
    """Sends and receives the KV of one rank, between :meth:`start` and :meth:`close`.

    Args:
        worker: The rank's description, with the layout of one head shard.
        shards: The rank's head shards.
        groups: Number of layers in each KV cache group. By default, all layers form one group.
        local_rank: The rank's index among those that share its sidecar.
        wants_store: Whether to ask the sidecar for a store pool.
        topology: The rank's position. By default the engine has only the tensor parallelism of ``shards``.
        device_cache: The KV cache, if it is on a device. ``worker`` then has the layout of its staging pool.
    """

    def __init__(
        self,
        settings: Settings,
        worker: WorkerInfo,
        shards: HeadShards = HeadShards(),  # noqa: B008 (frozen)
        groups: Sequence[int] = (),
        *,
        local_rank: int = 0,
        wants_store: bool = False,
        topology: Topology | None = None,
        device_cache: DeviceCache | None = None,
    ) -> None:
        handlers: list[tuple[rpc.Rpc[Any, Any], rpc.Handler]] = [
            (api.HAND_OVER, self.hand_over),
            (api.DECLINE, self.decline),
            (api.RENEW, self._renew),
            (api.AWAIT_PROMPT, self.await_prompt),
        ]
        topology = topology or Topology(shards.rank, shards.ranks)
        num_stages = topology.pp_size * topology.pcp_size
        rank = OpenRank(
            "vllm", topology.rank, local_rank, shards.ranks, shards.own, wants_store, num_stages, topology.dp_rank or 0
        )
        self.num_requests = 0  # unfinished requests in the engine, updated with each step
        self.prefix = IncomingPrefix()
        self._runtime = runtime = Runtime(settings, worker, rank, self.prefix.give_up)
        runtime.services.extend([handlers, [(api.GET_LOAD, self._get_load)]])
        self.endpoint = runtime.endpoint
        self.connection = runtime.connection
        groups = groups or (worker.layout.layers,)
        if device_cache is None:
            self.sender = Sender(runtime, settings, worker.layout, shards, groups)
            self.receiver = Receiver(runtime, settings, worker.layout, shards, topology, self.prefix)
        else:
            self.sender = StagedSender(runtime, settings, device_cache, shards, groups)
            self.receiver = StagedReceiver(runtime, settings, device_cache, shards, topology, self.prefix)

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop, which runs until :meth:`close`."""
        return self._runtime.loop

    @property
    def address(self) -> str:
        """The HOST:PORT at which decode instances request this rank's KV. Empty while its sidecar is unavailable."""
        return self.endpoint.address if self.endpoint.is_direct or self._runtime.has_sidecar() else ""

    def start(self) -> None:
        """Start the thread and wait up to ``attach_seconds`` for the sidecar."""
        self._runtime.start()

    def close(self) -> None:
        """Detach from the sidecar, which aborts all hand-offs, and stop the thread."""
        self._runtime.close()

    def change_fingerprint(self, fingerprint: Fingerprint) -> None:
        """Attach to the sidecar again under a new fingerprint, and withdraw all KV that was computed under the old one."""
        self.sender.withdraw_all()
        self._runtime.change_fingerprint(fingerprint)

    def begin(self, plan: StepPlan) -> None:
        """Offer the prompts that this step completes, and withdraw or decline those that are no longer needed."""
        self.sender.begin(plan)
        self.receiver.notify(api.DECLINE, plan.declined)
        self.receiver.notify(api.RENEW, plan.renewed)

    def load(self, loads: Collection[Load]) -> None:
        """Start receiving KV from prefill instances."""
        self.receiver.load(loads)

    def query_split_points(self, prompts: Collection[SplitQuery]) -> None:
        """Query prefill instances for their split points. Only rank 0 sends the queries."""
        self.receiver.query_split_points(prompts)

    def take_split_points(self) -> dict[RequestId, int]:
        """Return and clear the split points received, as the number of tokens that the prefill instance computes."""
        return self.receiver.take_split_points()

    def wait_for_layers(self, layers: float) -> None:
        """Block until ``layers`` layers of the split prefill's prefix have arrived, or its transfer has ended."""
        self.receiver.wait_for_layers(layers)

    def take_lost(self) -> tuple[BlockId, ...]:
        """Wait for the split prefill's transfer to end, and return the blocks that the step read but that are incomplete."""
        return self.receiver.take_lost()

    def layer_written(self, group: int = 0) -> None:
        """Report that the next layer of a group has been computed."""
        self.sender.layer_written(group)

    def end(self) -> list[Future[None]]:
        """Report that the step has computed all layers. Return the copies that go on reading the blocks of its chunks."""
        return self.sender.end()

    def wait_for_loads(self) -> None:
        """Wait briefly for a pending load or split query. Return immediately if there is none."""
        self.receiver.wait_for_loads()

    def take_finished(self, finished: Collection[str]) -> FinishedTransfers:
        """Return and clear the finished transfers. ``finished`` lists the requests that vLLM finished since the last call."""
        return replace(self.receiver.take_finished(finished), sent=self.sender.take_sent(finished))

    async def hand_over(self, request: HandOver, call: rpc.Call) -> HandoffReport:
        """Serve HandOver. If the caller disconnects, the transfer continues until its grant ends."""
        return await self.sender.hand_over(request, call)

    async def decline(self, name: RequestId, _: rpc.Call) -> Empty:
        """Serve Decline: release KV that no decode instance will request."""
        return await self.sender.decline(name, _)

    async def await_prompt(self, name: RequestId, call: rpc.Call) -> int:
        """Serve AwaitPrompt: return the split point once the last prefill step has started."""
        return await self.sender.await_prompt(name, call)

    async def _renew(self, name: RequestId, _: rpc.Call) -> Empty:
        self.sender.renew(name)
        return Empty()

    async def _get_load(self, _: Empty, __: rpc.Call) -> WorkerLoad:
        """Tell a draining sidecar how many requests are unfinished, and how many finished ones still offer their KV."""
        return WorkerLoad(self.num_requests, self.sender.num_kept)
