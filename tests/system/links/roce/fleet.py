"""Real sidecars on soft-RoCE with default settings, ranks that hand off KV, and the link monitors of two routers."""

import asyncio
import contextlib
import time
from collections import Counter

from kvferry.clock import SystemClock
from kvferry.config import RouterConfig
from kvferry.errors import KvferryError
from kvferry.proto.codec.channels import Channels
from kvferry.router.links.monitor import LinkMonitor
from kvferry.router.links.tracker import LinkTracker
from tests.rdma.pair import LAYOUT
from tests.support.daemons import Daemon, directory_server
from tests.support.ranks import allow_unix_addresses, open_rank
from tests.system.links.roce.network import Network, Port, enter

_POOL_BYTES = 16 << 20
_MAX_BLOCKS = LAYOUT.blocks_for(1024)
_HANDOFF_SECONDS = 20.0


async def wait_until(condition, seconds):
    """Return the first true result of ``condition``, or its last one."""
    deadline = time.monotonic() + seconds
    while not (result := condition()) and time.monotonic() < deadline:  # noqa: ASYNC110
        await asyncio.sleep(0.2)
    return result


def is_named(port, incident):
    """Return whether an incident blames exactly this port."""
    _, _, sender, receiver = incident.culprit
    return {sender, receiver} == {None, (f"h{port.host}", "rdma", f"{port.device}/1")}


class Fleet:
    """``outcomes`` counts the hand-offs by their path."""

    def __init__(self, network):
        self.network = network
        self.sidecars = {}
        self.ranks = {}
        self.monitors = []
        self.outcomes = Counter()

    def list_incidents(self, since=0.0):
        """Return the incidents of each router."""
        found = []
        for monitor in self.monitors:
            incidents = monitor.tracker.incidents
            found.append([each for each in (*incidents.closed, *incidents.open.values()) if each.opened_at >= since])
        return found

    async def learn_baselines(self):
        """Wait for three routine probes of each link, which takes about 30 s."""
        matrix = self.monitors[0].tracker.matrix
        num_pairs = len(self.sidecars) * (len(self.sidecars) - 1)
        await wait_until(lambda: sum(link.has_baseline for link in matrix) >= max(num_pairs, matrix.num_links["rdma"]), 50)

    async def settle(self):
        trackers = [monitor.tracker for monitor in self.monitors]
        is_settled = await wait_until(lambda: not any(each.incidents.open or each.matrix.unsettled for each in trackers), 120)
        assert is_settled, [(link.sender, link.receiver, link.state) for link in trackers[0].matrix.unsettled]

    async def wait_until_named(self, port, seconds):
        """Return the seconds until both routers have named a port, or None."""
        started = time.monotonic()

        def list_times():
            return [[each.opened_at for each in found if is_named(port, each)] for found in self.list_incidents(started)]

        if await wait_until(lambda: all(list_times()), seconds):
            return max(map(min, list_times())) - started
        return None

    @contextlib.asynccontextmanager
    async def handing_off(self, pairs, period_seconds, num_tokens=64):
        """Start a hand-off between each pair of hosts in every period, unless its last one still runs. A token has 4 KiB."""
        is_running = True

        async def repeat(index, sender, receiver):
            await asyncio.sleep(period_seconds * index / len(pairs))
            while is_running:
                await asyncio.gather(self.hand_off(sender, receiver, num_tokens), asyncio.sleep(period_seconds))

        tasks = asyncio.gather(*(repeat(index, *pair) for index, pair in enumerate(pairs)))
        try:
            yield
        finally:
            is_running = False
            await tasks

    async def hand_off(self, sender, receiver, num_tokens):
        first_target = sender * _MAX_BLOCKS  # Each sender has blocks of its own, after those that the receiver sends.
        num_blocks = LAYOUT.blocks_for(num_tokens)
        try:
            report = await self.ranks[sender].hand_off(
                self.ranks[receiver], num_blocks, first_target=first_target, seconds=_HANDOFF_SECONDS
            )
            self.outcomes[report.path.value] += 1
        except KvferryError:
            self.outcomes["failed"] += 1
            await asyncio.sleep(0.2)


class _Sidecar(Daemon):
    async def ready(self, directory):
        for _ in range(5):  # Four sidecars start slowly in a guest on a busy host.
            with contextlib.suppress(TimeoutError):
                return await super().ready(directory)
        raise TimeoutError(self.log.read_text())

    def channel(self, target=""):
        return self._channels[0] if self._channels else super().channel(target)


@contextlib.asynccontextmanager
async def start_fleet(folder, num_rails=(1, 1, 1, 1), line_rate=0.0, num_routers=2):
    async with contextlib.AsyncExitStack() as stack:
        network = stack.enter_context(Network(num_rails, line_rate))
        network.start(folder)
        directory = await stack.enter_async_context(directory_server(folder / "directory.sock"))
        stack.enter_context(allow_unix_addresses())
        fleet = Fleet(network)
        for host in network.hosts:
            listen = (f"--listen=unix:{folder}/h{host}.control", f"--data-listen={Port(host, 0).address}:0")
            arguments = (f"h{host}", folder, f"unix:{folder}/directory.sock", "--path=allow=rdma,tcp", *listen)
            sidecar = fleet.sidecars[host] = _Sidecar(*arguments, pool_bytes=_POOL_BYTES, within=enter(host))
            stack.push_async_callback(sidecar.close)
        for host, sidecar in fleet.sidecars.items():
            await sidecar.ready(directory)
            num_blocks = (1 + len(network.hosts)) * _MAX_BLOCKS
            fleet.ranks[host] = await stack.enter_async_context(open_rank(sidecar.socket_dir, LAYOUT, num_blocks, _POOL_BYTES))
            fleet.ranks[host].fill(_MAX_BLOCKS)
        nodes = await directory.nodes()
        config = RouterConfig()
        for _ in range(num_routers):
            channels = Channels(SystemClock(), 600)
            stack.push_async_callback(channels.close)
            tracker = LinkTracker(config.link_probe_interval, steers=config.link_steering)
            fleet.monitors.append(monitor := LinkMonitor(tracker, lambda: nodes, channels, SystemClock()))
            task = asyncio.create_task(monitor.run())
            stack.push_async_callback(asyncio.wait, [task])
            stack.callback(task.cancel)
        yield fleet
    assert [log.name for log in folder.glob("*.log") if "Traceback" in log.read_text()] == []
