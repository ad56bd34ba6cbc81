"""Runs the RDMA and NIXL transfers into a decode rank's cache: tests their paths, retries them, and holds their blocks.

A transfer into the cache cannot always be stopped, so a load ends only on proof that no more writes can land. For RDMA, the proof
is that the sidecar has responded or has deregistered the cache. For NIXL, it is that every read has ended. Until then a failed
load is *held*: its blocks must not be reused.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Hashable
from functools import partial

from kvferry.common import logs
from kvferry.control import Receive
from kvferry.errors import InternalError, KvferryError, ProtocolError, Stage
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.direct import UNREACHABLE_SECONDS, is_path_failure, is_rdma_unreachable, make_path_error
from kvferry.transfer.exchange.reading import WHERE
from kvferry.types import BlockId, DevicePath, RequestId
from kvferry.workers.handoff.credits import Credit, PartlyDirectCredits
from kvferry.workers.handoff.direct.attempt import (
    MIN_PROBE_SECONDS,
    Attempt,
    identify_peers,
    make_probes,
    make_requests,
    name_peers,
)
from kvferry.workers.handoff.direct.choice import Choice, PathChooser
from kvferry.workers.handoff.direct.dmabufs import Export
from kvferry.workers.handoff.direct.loans import Lenders
from kvferry.workers.handoff.direct.paths import DirectPaths
from kvferry.workers.handoff.link import Outbox
from kvferry.workers.handoff.memory import when_copied
from kvferry.workers.handoff.receiver import Incoming
from kvferry.workers.handoff.sender import new_key

log = logging.getLogger(__name__)

_STALLED_SECONDS = 0.5
# If an aborted RDMA or NIXL transfer is still running after this long, the engine is told that its destination blocks cannot be
# reused yet. Most aborts end sooner, within a round trip.
_GRACE_SECONDS = 0.1
# The maximum number of device-to-device transfers for one KV load. RDMA and NIXL may each need three: one that fails because the
# peer has restarted, one of known bytes to test the path again, and one for the KV.
_MAX_ATTEMPTS = 6


class DirectTransfers:
    """A rank's transfers, of which each load has at most one. Make every call through ``outbox.serial.run``.

    Args:
        stage: Takes over a load that no direct path can carry.
        on_restart: Called with the name of a source that has restarted.

    Attributes:
        choosers: Which paths work, for each view.
    """

    def __init__(
        self,
        paths: DirectPaths,
        outbox: Outbox,
        loop: asyncio.AbstractEventLoop,
        stage: Callable[[Incoming, Choice], None],
        on_restart: Callable[[str], None],
    ) -> None:
        self._paths = paths
        self._stage = stage
        self._on_restart = on_restart
        self._outbox = outbox
        self._loop = loop
        self._run = outbox.serial.run
        caches = paths.caches
        self.choosers = {
            view: PathChooser(caches[view].spare if caches else 0, is_required=paths.is_required) for view in paths.views
        }
        self._lenders = {view: Lenders(cache) for view, cache in caches.items()}
        self._exports: dict[int, Export] = {}
        self._has_session = False
        self._attempts: dict[Incoming, Attempt] = {}
        self._fills: dict[int, Attempt] = {}

    def start_session(self) -> list[m.Exposed]:
        """Reset which GPU-to-GPU transports count as usable, because this rank has newly connected to its sidecar.

        Return the messages that tell the sidecar how peers can read this rank's KV cache.
        """
        paths = self._paths
        self._exports = dict(paths.exports)
        self._has_session = True
        for chooser in self.choosers.values():
            chooser.reset(dict(paths.obstacles))
        if any(attempt.is_held for attempt in self._attempts.values()):
            self._post_holds()
        return paths.describe()

    def add_exports(self) -> list[m.Exposed]:
        """Start using RDMA for a cache that could be exported to the sidecar only after the rank had attached.

        Returns the messages that tell the sidecar how peers can now read the cache.
        """
        paths = self._paths
        self._exports = paths.exports | self._exports
        for chooser in self.choosers.values():
            chooser.reset(dict(paths.obstacles))
        return paths.describe()

    def is_running(self, load: Incoming) -> bool:
        return load in self._attempts

    def expects(self, answer: m.Answer) -> bool:
        return answer.id in self._fills

    def list_probed_paths(self, peers: Hashable) -> list[DevicePath]:
        """Return the path of each test pattern that is in flight from ``peers``."""
        return [each.path for each in self._attempts.values() if each.tokens is None and each.peers == peers]

    def start(self, load: Incoming, credit: Credit) -> None:
        """Transfer the blocks of ``credit`` over the first path in the load's order that works."""
        self._route(load, credit, identify_peers(credit), 0)

    def abort(self, load: Incoming, error: KvferryError) -> None:
        attempt = self._attempts.get(load)
        if attempt is None or load.error is not None:
            return
        load.error = error
        if attempt.fill:
            self._suspect_stall(attempt)
            self._outbox.post(m.Cancel(attempt.fill))
        # Do not wait for the sidecar to confirm the cancellation of a NIXL transfer. Only this rank's own READs write the
        # blocks, so it knows by itself when they have stopped.
        if attempt.path is DevicePath.NIXL:
            self._forget_fill(attempt)
        for cancel in [*(copy.cancel for copy in attempt.copies), *attempt.reads.values()]:
            cancel()
        if attempt.fill or attempt.reads:
            self._loop.call_soon_threadsafe(self._loop.call_later, _GRACE_SECONDS, self._run, self._hold, attempt)
        self._settle(attempt)

    def abort_all(self, error: KvferryError) -> None:
        """Fail all loads, because the sidecar session has ended.

        The sidecar may be frozen and not dead, in which case peers can still write the KV cache through its RDMA registration. A
        load with an RDMA transfer in flight therefore keeps its blocks until the sidecar has dropped that registration or has
        died.
        """
        exports = self._exports
        self._exports = {}
        self._has_session = False
        for attempt in list(self._attempts.values()):
            self.abort(attempt.load, error)
            if attempt.fill and (export := exports.get(attempt.credit.view)) is not None:
                self._forget_fill(attempt)
                attempt.export = export
                export.close().add_done_callback(partial(self._run, self._end_export, attempt))

    def handle(self, message: m.Answer) -> None:
        attempt = self._fills[message.id]
        if message.loan is not None:
            self._read(attempt, message.loan)
        else:
            self._forget_fill(attempt)
            attempt.answer = message
            # If the sidecar's final response arrives while NIXL reads are still running, the KV is incomplete. The load then
            # fails even if the response reports success.
            if attempt.reads:
                error = message.error or ProtocolError("the peer confirmed an unfinished read", where=WHERE)
                if attempt.load.error is None and is_path_failure(error):
                    self._distrust(attempt, error, blames_path=message.blames_path)
                self.abort(attempt.load, error)
            self._settle(attempt)

    # --- Starting a transfer ---

    def _route(self, load: Incoming, credit: Credit, peers: Hashable, number: int, verified: DevicePath | None = None) -> None:
        chooser = self.choosers[credit.view]
        choice = chooser.choose(peers, credit.num_slots, self._loop.time(), load.order)
        if number >= _MAX_ATTEMPTS:
            choice = chooser.fall_back("every direct attempt has failed")
        if choice.path is None or choice.path is DevicePath.STAGED:
            self._stage(load, choice)
            return
        attempt = self._attempts[load] = Attempt(
            load, credit, chooser, peers, choice.path, choice.tokens, number, verified is choice.path
        )
        chooser.count(peers, num_exposed=credit.num_slots)
        missing = _to_tuple(credit.cargo)
        assert load.after is not None  # noqa: S101 - other loads are staged
        if choice.tokens is None:
            attempt.blocks = missing[:1]
            attempt.copies = [self._paths.patterns[credit.view].clear(missing[0], load.after)]
        else:
            granted = credit.with_offset() if chooser.allows_offset(peers, choice.path) else credit
            attempt.blocks = _to_tuple(granted.before) + missing
            attempt.num_cached = len(granted.before)
            attempt.requests = granted.sources
            attempt.copies = [self._paths.copier.wait(load.after)]
        when_copied(attempt.copies, partial(self._run, self._post, attempt))

    def _post(self, attempt: Attempt, error: KvferryError | None) -> None:
        """Ask the prefill ranks, through the sidecar, to start an RDMA or NIXL transfer, unless the load has failed meanwhile.

        This is called once the kernels that last used the destination blocks have finished.
        """
        load = attempt.load
        cache = self._paths.caches[attempt.credit.view]
        attempt.copies = []
        load.error = load.error or error
        if load.error is not None:
            self._settle(attempt)
            return
        attempt.fill = new_key()
        attempt.posted_at = self._loop.time()
        name = RequestId(f"{load.name}#d{attempt.number}") if attempt.number else load.name
        size = cache.layout.block_tokens
        attempt.sources = make_probes(attempt) if attempt.tokens is None else make_requests(attempt, attempt.tokens)
        num_tokens = len(attempt.blocks) * size
        seconds = attempt.sources[0][1].seconds
        wanted = Receive(name, num_tokens, attempt.blocks, attempt.num_cached * size, seconds)
        self._fills[attempt.fill] = attempt
        num_bytes = self._count_bytes(attempt) * load.checks_size
        self._outbox.post(m.Fill(attempt.fill, attempt.sources, wanted, num_bytes, path=attempt.path))

    def _count_bytes(self, attempt: Attempt) -> int:
        return (len(attempt.blocks) - attempt.num_cached) * self._paths.caches[attempt.credit.view].layout.block_bytes

    # --- Reading the prefill ranks' blocks through NIXL ---

    def _read(self, attempt: Attempt, loan: m.Loan) -> None:
        reader = self._paths.reader
        lenders = self._lenders[attempt.credit.view]
        assert reader  # noqa: S101 - the sidecar passes on loans only for this path
        try:
            read = lenders.plan_read(loan, attempt.blocks, attempt.num_cached)
        except KvferryError as error:
            self._return(attempt, loan, m.Returned(loan.number), error)
            return
        key = new_key()
        done = m.Returned(loan.number, int(read.sizes.sum()), read.num_pages)
        on_end = partial(self._run, self._end_read, attempt, key, loan, done)
        attempt.reads[key] = reader.read(loan.token, read.metadata, read.remote, read.local, read.sizes, on_end)

    def _end_read(self, attempt: Attempt, key: int, loan: m.Loan, done: m.Returned, error: KvferryError | None) -> None:
        del attempt.reads[key]
        if attempt.fill:
            self._return(attempt, loan, done, error)
        self._settle(attempt)

    def _return(self, attempt: Attempt, loan: m.Loan, done: m.Returned, error: KvferryError | None) -> None:
        if error is None:
            attempt.num_read += done.num_bytes
        else:
            done = m.Returned(loan.number, failure=str(error)[: m.MAX_DETAIL])
        address, asked = attempt.sources[loan.source]
        request = m.Return(asked.name, asked.local_rank, asked.rank, asked.dp_rank, returned=done)
        self._outbox.post(m.Fill(new_key(), ((address, request),)))

    # --- Finishing, retrying and failing transfers ---

    def _forget_fill(self, attempt: Attempt) -> None:
        self._fills.pop(attempt.fill, None)
        attempt.fill = 0

    def _end_export(self, attempt: Attempt, _: object) -> None:
        attempt.export = None
        self._settle(attempt)

    def _settle(self, attempt: Attempt) -> None:
        """Finish, verify or retry a GPU-to-GPU transfer. Do nothing while its destination blocks may still be written."""
        load = attempt.load
        answer = attempt.answer
        if attempt.fill or attempt.reads or attempt.copies or attempt.export or self._attempts.get(load) is not attempt:
            return
        # RDMA writes are flushed after a failure too, or they could land after the next write to the same blocks.
        if attempt.path is DevicePath.RDMA and attempt.sources:
            try:
                self._paths.copier.device.flush_remote_writes()
            except RuntimeError as error:
                load.error = load.error or InternalError("cannot flush RDMA writes to the device", where=WHERE, why=str(error))
        if load.error is not None or answer is None:
            self._end(attempt)
        elif answer.error is not None:
            self._recover(attempt, answer.error, may_retry=answer.may_retry, blames_path=answer.blames_path)
        elif attempt.path is DevicePath.NIXL and attempt.num_read < self._count_bytes(attempt):
            why = f"the sources lent {attempt.num_read} of {self._count_bytes(attempt)} bytes"
            self._recover(attempt, make_path_error(attempt.path, why), may_retry=False, blames_path=True)
        elif attempt.tokens is None and load.after is not None:
            download, count_wrong = self._paths.patterns[attempt.credit.view].read(attempt.blocks[0], load.after)
            attempt.copies = [download]
            when_copied(attempt.copies, partial(self._run, self._check_pattern, attempt, answer.tokens, count_wrong))
        else:
            attempt.chooser.succeed(attempt.peers, attempt.path)
            load.reports += answer.reports
            load.metadata = answer.metadata
            if isinstance(load.plan, PartlyDirectCredits):
                load.plan.skip_whole(attempt.credit)
            self._end(attempt)

    def _check_pattern(
        self, attempt: Attempt, tokens: tuple[int, ...], count_wrong: Callable[[], int], error: KvferryError | None
    ) -> None:
        load = attempt.load
        attempt.copies = []
        load.error = load.error or error
        if load.error is not None:
            self._end(attempt)
        elif (num_wrong := count_wrong()) or len(tokens) != len(attempt.sources):
            why = f"{num_wrong} of {self._count_bytes(attempt)} bytes of the test pattern were wrong"
            self._recover(attempt, make_path_error(attempt.path, why), may_retry=True, blames_path=True)
        else:
            allows_offset = attempt.answer is not None and attempt.answer.allows_offset
            # The address may now belong to other GPUs.
            if attempt.chooser.has_restarted(attempt.peers, tokens):
                self._on_restart(name_peers(attempt.credit))
            attempt.chooser.trust(attempt.peers, attempt.path, tokens, allows_offset=allows_offset)
            self._remove(attempt)
            self._route(load, attempt.credit, attempt.peers, attempt.number + 1, attempt.path)

    def _recover(self, attempt: Attempt, error: KvferryError, *, may_retry: bool, blames_path: bool) -> None:
        """Retry a KV load whose RDMA or NIXL transfer has failed, possibly over another transport, or else fail the load.

        A retry requires that the prefill ranks still have the KV. They do if ``may_retry`` is set, or if the transport failed
        while it was being tested, before any KV was sent.
        """
        blames_path |= may_retry
        # An unreachable prefill rank does not show that the transport (RDMA or NIXL) is broken. Keep the transport enabled, but
        # require a test transfer before its next use.
        if error.where.stage is Stage.CONNECT and not blames_path:
            attempt.chooser.trust(attempt.peers, attempt.path, None)
        elif is_path_failure(error):
            self._distrust(attempt, error, blames_path=blames_path)
            may_retry |= attempt.tokens is None
        if may_retry:
            self._remove(attempt)
            self._route(attempt.load, attempt.credit, attempt.peers, attempt.number + 1)
        else:
            attempt.load.error = error
            self._end(attempt)

    def _distrust(self, attempt: Attempt, error: KvferryError, *, blames_path: bool) -> None:
        """After a failed GPU-to-GPU transfer, require the transport (RDMA or NIXL) to pass a self-test before its next use.

        If the self-test itself failed, or the transport caused a failure right after passing it, suspend the transport instead.
        Either step applies only to the peers of the failed transfer.
        """
        now = self._loop.time()
        if attempt.tokens is None and now - attempt.posted_at >= MIN_PROBE_SECONDS:
            attempt.chooser.pause_trials(attempt.peers, attempt.path, now)
        max_seconds = UNREACHABLE_SECONDS if is_rdma_unreachable(error) else math.inf
        if attempt.tokens is not None and not (attempt.is_verified and blames_path):
            attempt.chooser.trust(attempt.peers, attempt.path, None)
        elif attempt.chooser.fail(attempt.peers, attempt.path, error.why or error.what, now, max_seconds):
            fields = logs.shown(path=attempt.path.value, source=name_peers(attempt.credit), why=error)
            log.warning("a direct path is suspended for this source: %s", fields)

    def _suspect_stall(self, attempt: Attempt) -> None:
        """If an aborted RDMA or NIXL transfer had been running for long, have its path tested again or suspended.

        A stalled path is normally detected when a transfer times out. A caller with a shorter timeout always aborts before that,
        so without this check every one of its loads would choose the same stalled path.
        """
        seconds = self._loop.time() - attempt.posted_at
        is_needed = attempt.tokens is None and self._paths.is_required
        if seconds >= _STALLED_SECONDS and self._has_session and not is_needed:
            error = make_path_error(attempt.path, f"its transfer had not ended after {seconds:.1f} s")
            self._distrust(attempt, error, blames_path=False)

    def _hold(self, attempt: Attempt) -> None:
        load = attempt.load
        if self._attempts.get(load) is attempt:
            attempt.is_held = True
            attempt.chooser.count(attempt.peers, num_held=attempt.credit.num_slots)
            fields = logs.shown(
                request=load.name, blocks=attempt.credit.num_slots, source=name_peers(attempt.credit), why=load.error
            )
            log.warning("holding the blocks of a failed load until its direct transfer has ended: %s", fields)
            self._post_holds()
            if load.on_held is not None:
                load.on_held(load)

    def _remove(self, attempt: Attempt) -> None:
        del self._attempts[attempt.load]
        num_blocks = attempt.credit.num_slots
        attempt.chooser.count(attempt.peers, num_exposed=-num_blocks, num_held=-num_blocks * attempt.is_held)
        if attempt.is_held:
            self._post_holds()

    def _end(self, attempt: Attempt) -> None:
        self._remove(attempt)
        attempt.load.has_ended = True
        attempt.load.on_end(attempt.load)

    def _post_holds(self) -> None:
        held = [attempt for attempt in self._attempts.values() if attempt.is_held]
        loads = [
            m.HeldLoad(each.load.name, each.credit.num_slots, name_peers(each.credit), str(each.load.error)) for each in held
        ]
        self._outbox.post(m.Holds(tuple(loads)))


def _to_tuple(blocks: object) -> tuple[BlockId, ...]:
    return tuple(blocks.tolist() if hasattr(blocks, "tolist") else blocks)  # type: ignore[arg-type]
