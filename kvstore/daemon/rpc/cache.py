"""Builds the components of a cache pool, such as a KV store, and passes each RPC to the one that decides it."""

from __future__ import annotations

from collections.abc import Awaitable, Coroutine
from functools import partial
from random import Random

from kvferry.control import Empty, Prefetch
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.cache.evictions import EvictionFeed
from kvferry.kvstore.daemon.cache.joint_writes import JointWrites
from kvferry.kvstore.daemon.cache.leases import Leases
from kvferry.kvstore.daemon.cache.long_reads import LongReads
from kvferry.kvstore.daemon.cache.members import Members
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.cache.sweeper import Sweeper
from kvferry.kvstore.daemon.cache.value_reads import ValueReads
from kvferry.kvstore.daemon.cache.writes import Writes
from kvferry.kvstore.daemon.membership.announcer import Reporter
from kvferry.kvstore.daemon.replication.migration import Migration
from kvferry.kvstore.daemon.replication.peer_reader import PeerReader
from kvferry.kvstore.daemon.replication.puller import Puller, SendPull
from kvferry.kvstore.daemon.replication.read_server import ReadServer
from kvferry.kvstore.daemon.replication.replicator import Fetcher, Replicator
from kvferry.kvstore.daemon.replication.value_reader import ValueReader
from kvferry.kvstore.daemon.tiers.keeper import Keeper
from kvferry.kvstore.daemon.tiers.prefetcher import Prefetcher
from kvferry.kvstore.daemon.tiers.restorer import Restorer, Source
from kvferry.kvstore.directory import Directory, EmbeddedDirectory
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.framed import Shortcut, make_immediate
from kvferry.types import OwnerId

CACHE_METHODS = (api.FETCH_BLOCKS, api.COPY_PROMPT, api.PREFETCH)
"""The methods of DaemonService that only a cache pool serves."""


class CacheServices:
    """The handlers and background tasks that only a cache pool has: allocation, restores, replication and migration."""

    def __init__(self, node: CachePool, directory: Directory, random: Random, send_pull: SendPull) -> None:
        self._node = node
        self.members = Members(node, self._release)
        self._joint_writes = JointWrites(self._release, state=node.state, pending_writes=node.pending_writes)
        self.migration = Migration(directory, random, state=node.state, gate=node.gate, describe=node.describe)
        self._replicator = Replicator(directory, random, state=node.state, gate=node.gate, reads=node.reads)
        puller = Puller(
            send_pull=send_pull,
            describe=node.describe,
            state=node.state,
            holds=node.holds,
            gate=node.gate,
            incoming=node.incoming,
            lookups=node.lookups,
            reads=node.reads,
            backlogs=node.backlogs,
        )
        peers = PeerReader(
            puller=puller,
            directory=directory,
            random=random,
            describe=node.describe,
            state=node.state,
            gate=node.gate,
            lookups=node.lookups,
            costs=node.costs,
            reads=node.reads,
            stalls=node.stalls,
        )
        sources: list[Source] = [source for source in (node.disk, peers, node.objects) if source is not None]
        self._restorer = Restorer(
            sources,
            node.disk,
            peers,
            state=node.state,
            holds=node.holds,
            gate=node.gate,
            disk=node.disk,
            objects=node.objects,
        )
        self._long_reads = LongReads(self._release)
        self._prefetcher = Prefetcher(self._restorer, state=node.state, prefetches=node.prefetches)
        leases = Leases(
            state=node.state,
            holds=node.holds,
            members=self.members,
            gate=node.gate,
            deleter=node.deleter,
            restorer=self._restorer,
            prefetcher=self._prefetcher,
            long_reads=self._long_reads,
            objects=node.objects,
            pending_writes=node.pending_writes,
            lookups=node.lookups,
            links=node.links,
            costs=node.costs,
            puller=puller,
        )
        value_reader = ValueReader(peers=peers, puller=puller, state=node.state, gate=node.gate, reads=node.reads)
        value_reads = ValueReads(
            state=node.state,
            members=self.members,
            holds=node.holds,
            gate=node.gate,
            deleter=node.deleter,
            lookups=node.lookups,
            disk=node.disk,
            long_reads=self._long_reads,
            restore=partial(leases.lease, retries=False),
            bring=value_reader.bring,
            own_directory=directory if isinstance(directory, EmbeddedDirectory) and node.objects is None else None,
        )
        self._sweeper = Sweeper(node.state, node.gate, node.disk)
        self.keeper = Keeper(node.disk, state=node.state) if node.disk else None
        get_contents = node.disk.stored if node.disk else lambda: node.state.store_or_none
        self.reporter = Reporter(directory, node.address, get_contents, node.pending_writes, node.gate)
        writes = Writes(
            state=node.state,
            holds=node.holds,
            members=self.members,
            gate=node.gate,
            deleter=node.deleter,
            joint_writes=self._joint_writes,
            prefetcher=self._prefetcher,
            long_reads=self._long_reads,
            disk=node.disk,
            objects=node.objects,
            reporter=self.reporter,
            pending_writes=node.pending_writes,
            lookups=node.lookups,
            links=node.links,
            costs=node.costs,
        )
        evictions = EvictionFeed(get_contents)
        self.read_server = ReadServer(
            replicator=self._replicator,
            state=node.state,
            holds=node.holds,
            gate=node.gate,
            pending_writes=node.pending_writes,
            pushes=node.pushes,
            disk=node.disk,
        )
        fetcher = Fetcher(puller=puller, directory=directory, state=node.state, gate=node.gate, links=node.links)
        self.daemon_handlers: rpc.Handlers = [
            (api.FETCH_BLOCKS, lambda request, call: fetcher.fetch(request, rpc.get_timeout(call))),
            (api.COPY_PROMPT, lambda request, call: self._replicator.copy_prompt(request, call.peer)),
            (api.PREFETCH, self._prefetch),
        ]
        answer_put = partial(value_reads.answer_lookup, is_put=True)
        self.attachment_handlers: rpc.Handlers = [
            (api.ACQUIRE, lambda request, _: leases.acquire(request)),
            (api.SEAL, lambda request, _: _acknowledge(writes.seal(request))),
            (api.RELEASE, make_immediate(self._serve_release)),
            (api.AWAIT_EVICTIONS, lambda *_: evictions.follow()),
            (api.LEASE, lambda request, _: leases.serve(request)),
            (api.RESERVE, lambda request, _: writes.reserve(request)),
            (api.RESERVE_PART, lambda request, _: writes.reserve_part(request)),
            (api.COMMIT, lambda request, _: _acknowledge(writes.commit(request))),
            (api.PROBE_BLOCKS, self._probe_blocks),
            (api.DELETE_BLOCKS, lambda keys, _: node.deleter.delete_durably(keys)),
            (api.DELETE_VALUES, Shortcut(node.deleter.delete_values, answer=node.deleter.answer_delete)),
            (api.AWAIT_HOLDERS, lambda request, _: _acknowledge(node.deleter.await_holders(request))),
            (api.LEASE_VALUES, Shortcut(value_reads.read, value_reads.try_read, value_reads.answer_lookup)),
            (api.RESERVE_VALUES, Shortcut(writes.reserve_values, writes.try_reserve_values, answer_put)),
            (api.COMMIT_VALUES, Shortcut(writes.commit_values, writes.try_commit_values)),
        ]

    def create_work(self) -> list[Coroutine[None, None, None]]:
        """Return the coroutines of the cache pool's background tasks, each of which runs until cancelled."""
        parts = (
            self.members,
            self.reporter,
            self._node.lookups,
            self._replicator,
            self._prefetcher,
            self._sweeper,
            self.keeper,
            self._node.disk,
            self._node.objects,
        )
        return [part.run() for part in parts if part is not None]

    def _forget(self, owner: OwnerId) -> None:
        """Clean up when a request or client call releases its blocks. ``owner`` is its ID.

        Its unfinished work is cancelled: loading blocks from slower tiers, writing blocks together with other ranks, and
        measuring its prefill time. If it has asked for its blocks to stay cached for some time, they are protected from eviction
        on disk too.
        """
        if self.keeper is not None:
            self.keeper.retain(owner)
        self._long_reads.cancel(owner)
        self._restorer.cancel(owner)
        self._joint_writes.forget(owner)
        self._node.pending_writes.end(owner)
        self._node.costs.forget(owner)

    def _serve_release(self, owner: OwnerId) -> Empty:
        self._forget(owner)
        self._node.pushes.release(owner, self._node.state.generation)
        return Empty()

    def _release(self, owner: OwnerId) -> None:
        self._forget(owner)
        if (generation := self._node.state.generation_or_none) is not None:
            self._node.pushes.release(owner, generation)

    async def _prefetch(self, request: Prefetch, _: rpc.Call) -> Empty:
        self._prefetcher.submit(request)
        return Empty()

    async def _probe_blocks(self, keys: tuple[BlockKey, ...], _: rpc.Call) -> bytes:
        return bytes(self._node.gate.probe(keys))


async def _acknowledge(work: Awaitable[None]) -> Empty:
    await work
    return Empty()
