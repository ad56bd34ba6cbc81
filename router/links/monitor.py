"""Makes a tracker's polls, and passes on what it finds."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence

from kvferry.clock import Clock
from kvferry.common.pacing import gather_paced
from kvferry.common.protocol.links import LinkReport, ReportLinks
from kvferry.common.supervisor import report_failure, restarting, surviving
from kvferry.errors import InternalError, KvferryError
from kvferry.node import NodeInfo
from kvferry.proto.codec import links, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.router.links.health import LinkHealth
from kvferry.router.links.incidents import Incident
from kvferry.router.links.matrix import sample_peers
from kvferry.router.links.tracker import TICK_SECONDS, LinkTracker, PolledSidecar

_POLL_TIMEOUT_SECONDS = 3.0
# Shorter than the timeouts of the dashboard and the CLI.
_MEASURE_SECONDS = 25.0


class LinkMonitor:
    """Set the ``on_*`` callbacks, and keep :meth:`run` running. ``list_nodes`` returns the same object until it changes."""

    def __init__(
        self, tracker: LinkTracker, list_nodes: Callable[[], Sequence[NodeInfo]], channels: Channels, clock: Clock
    ) -> None:
        self.tracker = tracker
        self.clock = clock
        self.on_incident: Callable[[Incident], None] = lambda _: None
        self.on_health: Callable[[LinkHealth], None] = lambda _: None
        self._list_nodes = list_nodes
        self._nodes: Sequence[NodeInfo] = ()
        self._channels = channels

    async def run(self) -> None:
        """Poll until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            await self._keep_polling(tasks)

    @restarting("link monitoring")
    async def _keep_polling(self, tasks: asyncio.TaskGroup) -> None:
        while True:
            self.refresh_nodes()
            await asyncio.sleep(0)  # In a large fleet, both steps take milliseconds.
            self._detect()
            if polls := self.tracker.take_polls(self.clock.now()):
                _ = tasks.create_task(self._poll_all(polls))
            await asyncio.sleep(TICK_SECONDS)

    def refresh_nodes(self) -> None:
        if (nodes := self._list_nodes()) is not self._nodes:
            self._nodes = nodes
            self.tracker.set_nodes(nodes)

    async def measure(self, names: Sequence[str], num_peers: int) -> dict[str, str]:
        """Have each of these sidecars probe up to ``num_peers`` of the others now. Return the errors by sidecar."""
        sidecars = {name: self.tracker.sidecars[name] for name in names}
        for name, peers in sample_peers({name: name for name in names}, num_peers).items():
            sidecars[name].requested.update(peers)
        started = self.clock.now()

        def list_unfinished() -> list[str]:
            return [name for name, each in sidecars.items() if each.requested or each.num_pending]

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_MEASURE_SECONDS):
                while list_unfinished():  # noqa: ASYNC110 - results arrive once per tick
                    await asyncio.sleep(TICK_SECONDS / 10)
        errors = {name: each.peer_error for name, each in sidecars.items() if each.peer_failed_at >= started}
        errors |= dict.fromkeys(list_unfinished(), f"its probes did not finish in {_MEASURE_SECONDS:g} s")
        return errors | {name: each.error for name, each in sidecars.items() if each.error}

    def _detect(self) -> None:
        health = self.tracker.health
        incidents = self.tracker.update(self.clock.now())
        if self.tracker.health != health:
            self.on_health(self.tracker.health)
        for incident in incidents:
            self.on_incident(incident)

    async def _poll_all(self, polls: list[tuple[PolledSidecar, ReportLinks]]) -> None:
        await gather_paced(lambda each: self._poll(*each), polls)
        with surviving("link monitoring"):
            if self.tracker.matrix.unsettled:  # An incident need not wait for the next tick.
                self._detect()

    async def _poll(self, sidecar: PolledSidecar, request: ReportLinks) -> None:
        result: LinkReport | KvferryError
        try:
            channel = self._channels.to(sidecar.node.control)
            result = await rpc.call(channel, links.REPORT_LINKS, request, _POLL_TIMEOUT_SECONDS, sidecar.name)
        except KvferryError as error:
            result = error
        except Exception as error:  # noqa: BLE001 - Without a result, the sidecar would never be polled again.
            report_failure("link monitoring", error)
            result = InternalError("the poll failed", hint="See the router's log.")
        with surviving("link monitoring"):
            self.tracker.record(sidecar, result, self.clock.now())
