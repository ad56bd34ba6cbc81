"""Twelve nodes that all have pages for all others: how often they dial, at once and after they have lost each other."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import accumulate, permutations
from random import Random
from threading import Barrier

from kvferry.clock import ManualClock
from kvferry.config import PathPolicy
from kvferry.errors import PeerUnavailableError
from kvferry.handoff import DataEndpoint, Grant, Ticket
from kvferry.keys import Fingerprint
from kvferry.layout import DType, Layout
from kvferry.transfer.engine import Engine
from kvferry.transfer.transports.reconnecting_link import redial_pause
from kvferry.types import BlockId, Epoch, GrantId, Incarnation, NodeAddress, NodeId, Path, RequestId
from tests.fakes.transport import FakeLink, FakePeer, FakeTransport

NODES = [NodeAddress(NodeId(f"node-{number}"), Incarnation("0" * 16)) for number in range(12)]
PAIRS = list(permutations(NODES, 2))
LAYOUT = Layout(layers=1, tensors=2, heads=1, head_dim=2, dtype=DType.FLOAT32, block_tokens=2, blocks=2)
PATIENCE = 30.0
STEP = 0.05
FEW = len(PAIRS) // 4
"""Dials within .1 s that are no storm."""


class Network:
    """``dials``: when who dialled whom. ``crowd`` holds each dial up until all that it waits for are made."""

    def __init__(self, crowd: Barrier | None = None) -> None:
        self.clock = ManualClock()
        self.peers = {node: FakePeer() for node in NODES}
        self.dials: list[tuple[float, tuple[NodeAddress, NodeAddress]]] = []
        self.crowd = crowd
        self._engines = {node: self._engine(node, Random(seed)) for seed, node in enumerate(NODES)}

    def open(self, pair: tuple[NodeAddress, NodeAddress], number: int = 1) -> None:
        """A hand-off from the first to the second."""
        source, target = pair
        grant = Grant(GrantId(number), Epoch(1), RequestId("r"), (BlockId(0),), tokens=2, cached_tokens=0)
        ticket = Ticket(grant, target, DataEndpoint("there", "", "there:1"), LAYOUT, Fingerprint("m", "r", "f"))
        self._engines[source].open(ticket, grant.blocks, PATIENCE)

    def reached(self, pair: tuple[NodeAddress, NodeAddress]) -> bool:
        """Whether a hand-off can be opened now."""
        try:
            self.open(pair)
        except PeerUnavailableError:
            return False
        return True

    def set_up(self, *, up: bool) -> None:
        for peer in self.peers.values():
            peer.alive = up

    def close(self) -> None:
        for engine in self._engines.values():
            engine.close()

    def _engine(self, node: NodeAddress, chance: Random) -> Engine:
        way = Way(self, node, chance)
        return Engine(node, LAYOUT, {Path.TCP: way}, PathPolicy.TCP, "here", self.clock, chance, run=lambda link: None)


class Way(FakeTransport):
    def __init__(self, network: Network, node: NodeAddress, chance: Random) -> None:
        super().__init__(network.peers, network.clock, chance)
        self._network = network
        self._node = node

    def connect(self, endpoint: DataEndpoint, target: NodeAddress, seconds: float) -> FakeLink:
        self._network.dials.append((self.clock.now(), (self._node, target)))
        if self._network.crowd is not None:
            self._network.crowd.wait(PATIENCE)
        try:
            return super().connect(endpoint, target, seconds)
        except PeerUnavailableError as error:
            raise error from TimeoutError("timed out")


def most_at_once(times: Iterator[float]) -> int:
    """Within one tenth of a second."""
    return max(Counter(int(time * 10) for time in times).values(), default=0)


def test_concurrent_handoffs_connect_once_per_sender_receiver_pair_and_all_pairs_connect_in_parallel() -> None:
    with closing(Network(Barrier(len(PAIRS)))) as network, ThreadPoolExecutor(2 * len(PAIRS)) as requests:
        begun = [requests.submit(network.open, pair, number) for number in (1, 2) for pair in PAIRS]
        for each in begun:
            each.result(PATIENCE)
        assert Counter(pair for _, pair in network.dials) == Counter(PAIRS)


def test_disconnected_nodes_reconnect_promptly_but_not_all_at_once() -> None:
    with closing(Network()) as network:
        assert all(network.reached(pair) for pair in PAIRS)
        network.set_up(up=False)
        while network.clock.now() < 4.0:
            assert not any(network.reached(pair) for pair in PAIRS)
            network.clock.advance(STEP)
        network.set_up(up=True)
        missing = PAIRS
        while missing and network.clock.now() < 4.0 + 2.0 + 2 * STEP:  # the longest pause is over by then
            missing = [pair for pair in missing if not network.reached(pair)]
            network.clock.advance(STEP)
        assert not missing
        assert most_at_once(time for time, _ in network.dials if time >= 2.0) <= FEW


def test_streams_that_broke_together_do_not_reconnect_together() -> None:
    def dials(chance: Random) -> list[float]:
        return list(accumulate(redial_pause(attempt, chance) for attempt in range(1, 20)))

    times = [time for seed in range(len(PAIRS)) for time in dials(Random(seed))]
    assert most_at_once(time for time in times if time >= 1.5) <= FEW
