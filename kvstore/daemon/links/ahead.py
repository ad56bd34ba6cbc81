"""Connects to the sidecars in the directory before the first hand-off needs them.

A prefill rank opens links to the decode ranks that it would send to, and a decode sidecar opens its connection for hand-off
requests to each prefill sidecar. Nothing depends on this: a hand-off to any other peer connects by itself.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, Protocol

from kvferry.common import logs, open_files
from kvferry.common.supervisor import report_failure, restarting
from kvferry.errors import KvferryError, LayoutMismatchError
from kvferry.handoff import RankPool, Ticket
from kvferry.kvstore.daemon.threads import in_setup_thread
from kvferry.kvstore.directory import Directory
from kvferry.node import NodeInfo
from kvferry.transfer.engine import Engine
from kvferry.transfer.plan import require_compatible
from kvferry.types import NodeAddress

log = logging.getLogger(__name__)

_LIST_SECONDS = 1.0
# Once the directory has returned the same node list this many times, it is polled _STABLE_FACTOR times less often. New peers are
# still found in time, because an engine takes far longer to start than the slower interval.
_NUM_EQUAL_LISTINGS = 10
_STABLE_FACTOR = 4
# The most directory entries that a sidecar fetches per second, on average. Each poll returns the whole node list, so polls become
# less frequent as the fleet grows.
_NODES_PER_SECOND = 25
# Connections to a peer are checked periodically, to reconnect failed ones and keep idle ones open. These are the first and the
# longest interval between checks. The interval doubles after each check, and starts over when the peer's block pools or the local
# ranks change.
_FIRST_VISIT_SECONDS = 1.0
_MAX_VISIT_SECONDS = 120.0
# Once the checks have slowed down to the longest interval, they call a peer only if a link is missing, or after this long.
_MAX_LOCATE_SECONDS = 3600.0
_MAX_LINKS_PER_RANK = 256
# A link with two TCP streams or RDMA ports uses up to this many file descriptors. Links that are opened in advance may together
# take half of the process's usable descriptors.
_FILES_PER_LINK = 5


class LocalRank(NamedTuple):
    """An attached engine rank, with the transfer engines that send from its host memory and, if exported, its GPU memory."""

    pool: RankPool
    engine: Engine
    device_engine: Engine | None


class _Connector(Protocol):
    def list_ranks(self) -> list[LocalRank]: ...

    async def locate_pools(self, address: str) -> Sequence[RankPool]: ...

    def keep_channel(self, address: str) -> None: ...


@dataclass(slots=True)
class _Sidecar:
    """The schedule for connecting to one peer sidecar before a hand-off needs the connection.

    ``nodes`` identifies the peer's pools as the cluster directory lists them. The schedule restarts when they change.
    ``pools`` has its ranks' pools, as it reported them at the time ``located_at``.
    """

    nodes: frozenset[object]
    visit_at: float = 0.0
    visit_seconds: float = _FIRST_VISIT_SECONDS
    visit: asyncio.Task[None] | None = None
    pools: Sequence[RankPool] = ()
    located_at: float = 0.0


@restarting("connecting ahead")
async def connect_ahead(directory: Directory, connector: _Connector, own: NodeAddress) -> None:
    """Connect to peer sidecars before KV hand-offs need them, and maintain those connections until cancelled.

    ``own`` is the address of any of this sidecar's pools. It keeps the sidecar from connecting to itself.
    """
    ahead = _Ahead(connector)
    seconds = _LIST_SECONDS
    previous: tuple[NodeInfo, ...] = ()
    num_equal = 0
    try:
        while True:
            await asyncio.sleep(seconds)
            if ranks := connector.list_ranks():
                try:
                    listing = await directory.nodes()
                except KvferryError as error:
                    # No warning is needed, because the task that registers this sidecar in the directory already warns of an
                    # outage.
                    log.debug("cannot list the peers to connect to: %s", error)
                else:
                    num_equal = num_equal + 1 if listing == previous else 0
                    previous = listing
                    factor = _STABLE_FACTOR if num_equal >= _NUM_EQUAL_LISTINGS else 1
                    seconds = max(factor * _LIST_SECONDS, len(listing) / _NODES_PER_SECOND)
                    ahead.update(ranks, (each for each in listing if each.address.incarnation != own.incarnation))
    finally:
        ahead.update([], ())


def sends_to(source: RankPool, target: RankPool) -> bool:
    """Return whether a hand-off between the engines of two ranks would move KV from ``source`` to ``target``."""
    ours = source.arena.layout
    theirs = target.arena.layout
    if not (source.role.prefills and target.role.decodes) or source.arena.fingerprint != target.arena.fingerprint:
        return False
    try:
        require_compatible(ours, theirs, "")
    except LayoutMismatchError:
        return False
    # If several prefill ranks hold copies of the same KV heads, only one sends them. The decode rank's number selects which.
    return bool(ours.shard & theirs.shard) and (ours.tp_rank - theirs.tp_rank) % ours.head_copies == 0


class _Ahead:
    """Connects to each peer in a separate task, so that a frozen peer does not delay the rest."""

    def __init__(self, connector: _Connector) -> None:
        self._connector = connector
        self._ranks: list[LocalRank] = []
        # The schedule of connection attempts for each peer sidecar, by its gRPC address.
        self._sidecars: dict[str, _Sidecar] = {}
        # For each local sender, the peers that it has connected to before any hand-off needed them. This serves to limit the
        # number of such connections per rank, and the file descriptors that they use.
        self._linked: dict[Engine, set[NodeAddress]] = {}

    def update(self, ranks: list[LocalRank], listing: Iterable[NodeInfo]) -> None:
        """Connect the local ``ranks`` to the peer sidecars in the directory's ``listing``, before any hand-off needs them.

        A task starts for each peer whose next periodic connection check is due. A running task is cancelled if its peer has left
        the directory or now has different pools.
        """
        if ranks != self._ranks:
            self._ranks = ranks
            for sidecar in self._sidecars.values():
                sidecar.visit_at = 0.0
                sidecar.visit_seconds = _FIRST_VISIT_SECONDS
        engines = [engine for rank in ranks for engine in (rank.engine, rank.device_engine) if engine]
        self._linked = {engine: set(filter(engine.is_linked, self._linked.get(engine, ()))) for engine in engines}
        listed = _group_by_sidecar(listing)
        for address, sidecar in list(self._sidecars.items()):
            if listed.get(address) != sidecar.nodes:
                del self._sidecars[address]
                if sidecar.visit is not None:
                    sidecar.visit.cancel()
        for address, nodes in listed.items():
            sidecar = self._sidecars.setdefault(address, _Sidecar(nodes))
            if time.monotonic() >= sidecar.visit_at and (sidecar.visit is None or sidecar.visit.done()):
                sidecar.visit_at = time.monotonic() + sidecar.visit_seconds
                sidecar.visit_seconds = min(2 * sidecar.visit_seconds, _MAX_VISIT_SECONDS)
                sidecar.visit = asyncio.create_task(self._visit(address, sidecar))

    async def _visit(self, address: str, sidecar: _Sidecar) -> None:
        try:
            if not self._is_settled(sidecar):
                sidecar.pools = ()
                sidecar.pools = await self._connector.locate_pools(address)
                sidecar.located_at = time.monotonic()
            pools = sidecar.pools
            if any(sends_to(pool, rank.pool) for pool in pools for rank in self._ranks):
                self._connector.keep_channel(address)
            for engine, ticket in self._list_links(pools):
                if not engine.keep_link(ticket.target) and self._has_room(engine):
                    await in_setup_thread(ticket.target.incarnation, partial(engine.connect, ticket), is_urgent=False)
                    self._linked.setdefault(engine, set()).add(ticket.target)
        except (KvferryError, OSError) as error:
            log.info("could not connect ahead of the first hand-off: %s", logs.shown(peer=address, error=error))
        except Exception as error:  # noqa: BLE001 - No task awaits this one.
            report_failure("connecting ahead", error)

    def _is_settled(self, sidecar: _Sidecar) -> bool:
        """Return whether a peer's pools have long been known and all links to them exist, so that a call would add nothing."""
        is_recent = time.monotonic() - sidecar.located_at < _MAX_LOCATE_SECONDS
        if not (sidecar.pools and is_recent and sidecar.visit_seconds == _MAX_VISIT_SECONDS):
            return False
        links = self._list_links(sidecar.pools)
        return all(engine.is_linked(ticket.target) or not self._has_room(engine) for engine, ticket in links)

    def _list_links(self, pools: Sequence[RankPool]) -> Iterator[tuple[Engine, Ticket]]:
        for rank in self._ranks:
            for pool in pools:
                if sends_to(rank.pool, pool):
                    yield rank.engine, pool.arena
                    if rank.device_engine is not None:
                        yield rank.device_engine, pool.device if pool.device and rank.pool.device else pool.arena

    def _has_room(self, engine: Engine) -> bool:
        num_files = _FILES_PER_LINK * sum(map(len, self._linked.values()))
        return len(self._linked.get(engine, ())) < _MAX_LINKS_PER_RANK and num_files < open_files.count_usable() // 2


def _group_by_sidecar(listing: Iterable[NodeInfo]) -> dict[str, frozenset[object]]:
    """Return the block pools in a directory ``listing`` that can take part in KV hand-offs, grouped by sidecar address.

    Pools of the KV store take no part in hand-offs, and are skipped. Only they set the ``worker`` field of their entry, which
    they do while they are in use.
    """
    found: dict[str, set[object]] = {}
    for node in listing:
        if node.worker is None and not node.draining and not node.control.startswith("unix:"):
            found.setdefault(node.control.partition("#")[0], set()).add((node.address, node.engine is None))
    return {address: frozenset(nodes) for address, nodes in found.items()}
