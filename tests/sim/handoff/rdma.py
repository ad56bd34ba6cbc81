"""The direct RDMA path: exported caches, and NICs that go on reading and writing them while their processes are frozen."""

from __future__ import annotations

from concurrent.futures import Future

import numpy as np

from kvferry.errors import CancelledByCallerError, KvferryError, PeerUnavailableError, ProtocolError, StaleGrantError
from kvferry.handoff import Grant, HandoffReport, PagesReady, Ticket
from kvferry.kvstore.daemon.handoff.plane import PoolPlane
from kvferry.transfer.plan import find_overlap, plan
from kvferry.types import DevicePath, Path
from kvferry.workers.device.cache_map import find_addresses
from tests.sim.handoff.direct import find_health
from tests.sim.handoff.plan import Health
from tests.sim.loop import Life, current

_RETRY_SECONDS = 1.0  # until a NIC reports a dead peer


class Export:
    """A rank's cache in the hands of one session of its sidecar."""

    @staticmethod
    def check(device, cache):
        """Pass, so that a rank without the path starts and its refusals are simulated."""

    def __init__(self, device, cache, _, attachment, _view):
        self.rank = rank = device.rank
        self.world = rank.world
        self.cache = cache
        self.sidecar = sidecar = self.world.sidecars[rank.spec.name]
        self.windows = {}
        self._engine = current()
        self._released = Future()
        self._is_recalled = False
        if rank.get_health(DevicePath.RDMA) is Health.ABSENT:
            raise RuntimeError("the device exports no dma-buf")
        self._session = session = sidecar.pools[rank.info.rank].state.session_or_none if sidecar.pools else None
        if sidecar.process.life is Life.DEAD or session is None or session.number != attachment:
            raise ConnectionRefusedError("the session has ended")
        self.world.exports[session] = self
        session.on_end(self._recall)
        sidecar.process.at_end(self._confirm)

    def close(self):
        self.world.control.later(self.sidecar.process, self._recall)
        return self._released

    def forget(self, window):
        del self.windows[window.grant.grant]
        if self._is_recalled and not self.windows:
            self._confirm()

    def _recall(self):
        if not self._is_recalled:
            self._is_recalled = True
            if self.world.exports.get(self._session) is self:
                del self.world.exports[self._session]
            for window in list(self.windows.values()):
                window.revoke(PeerUnavailableError("the worker has recalled its device memory"))
            if not self.windows:
                self._confirm()

    def _confirm(self):
        self.world.control.later(self._engine, lambda: self._released.done() or self._released.set_result(None))


class _Window:
    """A grant on an exported cache. Its NIC accepts writes until the sidecar has torn down their queue pairs, or has died."""

    def __init__(self, export, grant, on_end):
        self.export = export
        self.grant = grant
        self.error = None
        self._on_end = on_end
        self._is_closed = False
        layout = export.cache.layout
        self._num_missing = (grant.tokens - grant.cached_tokens) * layout.block_bytes // layout.block_tokens

    @property
    def accepts_writes(self):
        return not self._is_closed and self.export.sidecar.process.life is not Life.DEAD

    def count(self, nbytes):
        self._num_missing -= nbytes
        if not (self._num_missing or self.error):
            self._close()

    def revoke(self, error):
        if self.error is None and not self._is_closed:
            self.error = error
            self.export.world.control.later(self.export.sidecar.process, self._close)

    def _close(self):
        if not self._is_closed:
            self._is_closed = True
            self.export.forget(self)
            self._on_end(self.error)


class _Push:
    """Writes in two halves, each of which is read before it lands. A half that is on the wire outlives an abort."""

    def __init__(self, source, window, order, on_end):
        self._world = world = source.world
        self._source = source
        self._window = window
        self._order = order
        self._on_end = on_end
        self._has_ended = False
        self._started_at = world.loop.time()
        ours = source.cache
        theirs = window.export.cache
        grant = order.ticket.grant
        layers = find_overlap(ours.layout, theirs.layout).shard.layers
        span = PagesReady(layers.start, len(layers), grant.cached_tokens, grant.tokens - grant.cached_tokens)
        copies = plan(ours.layout, np.array(order.blocks), theirs.layout, np.array(grant.blocks), span)
        self._remote = find_addresses(theirs.pieces.offsets, theirs.addresses, copies.dst_offsets)
        self._local = find_addresses(ours.pieces.offsets, ours.addresses, copies.src_offsets)
        self._sizes = copies.lengths
        self._health = find_health(DevicePath.RDMA, source.rank, window.export.rank, self._local)
        if self._health is Health.FAILS:
            world.data.chance.choice((self.abort, self._cut))(PeerUnavailableError("the NIC cannot reach the memory"))
        elif self._health is not Health.HANGS:
            seconds = world.time_transfer(DevicePath.RDMA, source.rank, window.export.rank, self._sizes.sum())
            world.control.at(world.loop.time() + world.draw_delay() + seconds, None, self._leave, 0)

    def feed(self, _):
        pass

    def abort(self, error):
        self._world.control.later(self._source.sidecar.process, self._end, error)

    def _cut(self, error):
        """Fail at both ends."""
        self.abort(error)
        self._world.control.later(self._window.export.sidecar.process, self._window.revoke, error)

    def _leave(self, half):
        world = self._world
        if self._has_ended or self._source.sidecar.process.life is Life.DEAD:
            return
        if world.draw_cut():
            self._cut(PeerUnavailableError("the queue pair has failed"))
        else:
            payload = self._source.rank.direct_memory.read(self._local[half::2], self._sizes[half::2])
            world.control.at(world.loop.time() + world.draw_delay(), None, self._land, half, payload)

    def _land(self, half, payload):
        world = self._world
        window = self._window
        target = self._window.export
        if target.sidecar.process.life is Life.DEAD:
            world.control.at(world.loop.time() + _RETRY_SECONDS, None, self.abort, PeerUnavailableError("the peer is gone"))
        elif not window.accepts_writes:
            self.abort(StaleGrantError("the grant has ended"))
        else:
            target.rank.direct_memory.post(self._remote[half::2], payload, self._health)
            if half:
                world.control.later(target.sidecar.process, window.count, int(self._sizes.sum()))
                self.abort(None)
            else:
                self._leave(1)

    def _end(self, error):
        if not self._has_ended:
            self._has_ended = True
            ticket = self._order.ticket
            source = self._source.sidecar.pools[self._source.rank.info.rank].address
            sizes = ticket.grant.tokens, 0 if error else int(self._sizes.sum()), len(self._sizes)
            seconds = self._world.loop.time() - self._started_at
            self._on_end(HandoffReport(ticket.grant.request, source, ticket.target, Path.RDMA, *sizes, seconds, seconds), error)


class _Refused:
    def __init__(self, on_end, error):
        on_end(None, error)

    def feed(self, _):
        pass

    def abort(self, _):
        pass


class DirectPlane(PoolPlane):
    """The product's data plane, except for grants on an exported cache and the pushes into them."""

    def __init__(self, world, *arguments):
        super().__init__(*arguments)
        self._world = world

    def open_grant(self, order, on_end, on_progress):
        if order.path is not DevicePath.RDMA:
            return super().open_grant(order, on_end, on_progress)
        wanted = order.receive
        pool = self._pool
        windows = self._world.windows
        export = self._find_export()
        number = len(windows) + 1
        grant = Grant(number, 0, wanted.request, wanted.blocks, wanted.tokens, wanted.cached_tokens)
        window = windows[number] = export.windows[number] = _Window(export, grant, on_end)
        ticket = Ticket(grant, pool.address, pool.endpoint, export.cache.layout, self._generation.store.fingerprint)
        return ticket, lambda: window.revoke(CancelledByCallerError("its load failed or was aborted"))

    def start_push(self, order, on_end, run):
        if order.path is not DevicePath.RDMA:
            return super().start_push(order, on_end, run)
        try:
            return _Push(self._find_export(), self._world.windows[order.ticket.grant.grant], order, on_end)
        except KvferryError as error:
            return _Refused(on_end, error)

    def _find_export(self):
        if (export := self._world.exports.get(self._session)) is None:
            raise ProtocolError("the worker has not exported its device memory")
        return export
