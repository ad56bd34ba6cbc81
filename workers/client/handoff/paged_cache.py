"""Sends and receives the blocks of a Python client's paged KV cache.

The KV either passes through a bounded staging buffer on each side, or goes directly between devices over RDMA or NIXL. With
staging, the peer never accesses the cache, so a hand-off can end without waiting for it. A direct transfer may keep writing to
the cache long after the receive has failed, so the receive counts as done only once the writes have stopped.

All methods of the public classes are non-blocking, except ``result``.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from functools import partial
from operator import attrgetter, index
from typing import NamedTuple, cast

import numpy as np
from msgspec.structs import replace

from kvferry.common import tracing
from kvferry.control import Piece
from kvferry.errors import CancelledByCallerError, InvalidRequestError, KvferryError, LayoutMismatchError
from kvferry.handoff import HandoffReport
from kvferry.keys import Namespace
from kvferry.node import HandoffFormat
from kvferry.transfer.exchange.messages import MAX_BLOCKS, MAX_NAME, Decline, Notify, Offer, Request, Send, Watch
from kvferry.transfer.exchange.reading import WHERE, make_abort_error
from kvferry.types import RequestId
from kvferry.workers.client.handoff.direct_cache import BlocksHeldError
from kvferry.workers.client.handoff.group_loads import GroupCredits, add_lengths
from kvferry.workers.client.handoff.groups import GroupedCache, GroupRank
from kvferry.workers.client.handoff.transfer import CacheJob, TransferSession
from kvferry.workers.client.memory.tensors import Integers, KVTensors
from kvferry.workers.client.sidecar.jobs import Job
from kvferry.workers.device.base import DeviceEvent
from kvferry.workers.device.pages import Indices
from kvferry.workers.handoff.credits import BlockCredits, Credits, Sources, choose_segment
from kvferry.workers.handoff.memory import Payload
from kvferry.workers.handoff.receiver import Demand, Incoming, to_watches
from kvferry.workers.handoff.sender import Outgoing, join_events, new_key
from kvferry.workers.session.tasks import await_or_stop

_MAX_NAME = 200
_MAX_NOTE_BYTES = 4096
_MAX_METADATA_BYTES = 1 << 20
# The sidecar's timeouts exceed the hand-off's own by this much, so that the caller sees its own deadline expire first.
_GRACE_SECONDS = 5.0
_MAX_SECONDS = 1e9


class _Source(NamedTuple):
    """The parsed address of a sending rank: its sidecar's HOST:PORT, its index on that sidecar, and its max blocks per request.

    ``group_rank`` is the sender's tensor-parallel position, or None unless it registered its cache as a list of ``CacheGroup``.
    """

    sidecar: str
    local_rank: int
    max_blocks: int
    group_rank: GroupRank | None


class _Receiver(NamedTuple):
    """The parameters of an ``IncomingHandoff``.

    ``plan`` says which KV blocks to request. If it is None, the sending ranks only get a control message, and no KV is
    transferred.
    """

    what: str
    watched: tuple[tuple[str, Request], ...]
    plan: Credits | None = None
    after: DeviceEvent | None = None
    timeout: float | None = None
    is_staged: bool = False


class PagedCache:
    """A cache that ``Client.register`` has prepared for hand-offs. Thread-safe."""

    def __init__(
        self, session: TransferSession, tensors: KVTensors | GroupedCache, get_weight_version: Callable[[], str]
    ) -> None:
        self._session = session
        self._tensors = tensors
        self._get_weight_version = get_weight_version

    @property
    def address(self) -> str:
        """This cache's address, which a peer passes to :meth:`receive` as ``source`` to get KV from it.

        It changes if the sidecar restarts on another port.
        """
        return self._session.address

    @property
    def format(self) -> HandoffFormat:
        """The layout and fingerprint that peers compare with their own."""
        worker = self._session.worker
        return HandoffFormat(worker.layout.sized(0), worker.fingerprint)

    @property
    def is_attached(self) -> bool:
        """Whether the cache is connected to its sidecar. While it is not, hand-offs fail with PeerUnavailableError."""
        return self._session.attachment is not None

    def send(
        self,
        name: str,
        num_blocks: int,
        *,
        num_receivers: int = 1,
        reusable: bool = False,
        namespace: str = "",
        timeout: float | None = None,
    ) -> OutgoingHandoff:
        """Start a hand-off of ``num_blocks`` KV blocks, which receivers request by its unique ``name``.

        Supply the blocks with :meth:`OutgoingHandoff.write`.

        Args:
            num_receivers: The number of ranks that will fetch KV from this one.
            reusable: Whether another hand-off may use the name after this one succeeds. If more than ``num_receivers`` ranks
                request the name, the extra ones then wait for the next hand-off instead of failing.
            namespace: The tenant whose share of the sidecar's bandwidth the hand-off uses.
        """
        if not (1 <= index(num_blocks) <= MAX_BLOCKS and 1 <= index(num_receivers) <= MAX_BLOCKS):
            raise InvalidRequestError(
                f"num_blocks and num_receivers must be at least 1 and at most {MAX_BLOCKS}", field="num_blocks"
            )
        offer = Offer(
            new_key(),
            _check_name(name),
            (),
            weight_version=self._get_weight_version(),
            namespace=Namespace(namespace[:MAX_NAME]),
            num_readers=index(num_receivers),
            has_unique_name=True,
            needs_equal_blocks=True,
            wants_reports=True,
        )
        return OutgoingHandoff(self._session, self._tensors, offer, index(num_blocks), timeout, reusable=reusable)

    def receive(
        self,
        name: str,
        blocks: Integers,
        source: str | Sequence[str],
        *,
        other_blocks: Sequence[Integers] = (),
        note: bytes = b"",
        after: DeviceEvent | None = None,
        staged: bool = False,
        timeout: float | None = None,
    ) -> IncomingHandoff:
        """Receive the hand-off ``name`` into ``blocks``, before or after its sender has started.

        After a failure, the contents of the blocks are undefined.

        Args:
            source: The sender's :attr:`address`, or the addresses of several ranks that together hold each of this rank's layers
                and heads exactly once.
            other_blocks: If the cache is a list of :class:`CacheGroup`, the blocks of each group after the first.
            note: Up to 4 KiB of the caller's own data, which :meth:`expect` returns on each sender.
            after: A device event recorded after the last use of the blocks. By default, the receive waits for the work queued on
                the current stream.
            staged: Receive through host memory, whatever the cache's ``device_path``.
        """
        session = self._session
        jobs = self._session.context.jobs
        sources = _parse_sources(source)
        ids = self._tensors.check_blocks(blocks, distinct=True)
        if not sources or not len(ids):
            raise InvalidRequestError(
                "a hand-off needs at least one block and one source", field="blocks" if sources else "source"
            )
        ask = partial(
            Send,
            _check_name(name),
            early=True,
            weight_version=self._get_weight_version(),
            note=_check_note(note),
            block_tokens=session.worker.layout.block_tokens,
            num_blocks=len(ids),
            seconds=min(jobs.get_timeout(timeout), _MAX_SECONDS) + _GRACE_SECONDS,
            trace=tracing.get_headers() or None,
        )
        requests = tuple((source.sidecar, ask(local_rank=source.local_rank)) for source in sources)
        plan = self._plan_load([ids, *_check_others(self._tensors, other_blocks)], sources, requests)
        watches = to_watches(requests, end_block=len(ids))
        event = session.copier.device.record_event() if after is None else after
        return IncomingHandoff(session, _Receiver(f"receiving {name}", watches, plan, event, timeout, bool(staged)))

    def expect(self, name: str, *, timeout: float | None = None) -> Job[bytes]:
        """Wait until a receiver requests the hand-off ``name``, and return the application data (``note``) that it attached.

        Call this before :meth:`send` to avoid computing KV for which the receiver has no room.
        """
        work = partial(self._session.expect, _check_name(name))
        return Job(self._session.context.jobs, f"waiting for the receiver of {name}", work, timeout)

    def notify(self, name: str, sources: Sequence[str], note: bytes = b"") -> Job[None]:
        """Tell the sending ranks ``sources`` that this receiver needs no KV from them, as when other ranks supply the same KV.

        Their :meth:`expect` calls, which wait for a receiver of the hand-off ``name``, then return ``note``.
        """
        return self._call_each(sources, Notify(_check_name(name), note=_check_note(note)))

    def decline(self, name: str, sources: Sequence[str]) -> Job[None]:
        """Fail the hand-off ``name`` on its senders instead of receiving it."""
        return self._call_each(sources, Decline(_check_name(name)))

    def withdraw(self, name: str) -> None:
        """Cancel the hand-off ``name``, so that all current and future attempts to receive it fail."""
        self._session.withdraw(_check_name(name))

    def unregister_memory(self, *, timeout: float | None = None) -> Job[None]:
        """Deregister the cache from RDMA and NIXL before its memory is unmapped. The job fails if a hand-off is unfinished."""
        return Job(self._session.context.jobs, "unregister_memory", self._session.unregister_memory, timeout)

    def register_memory(self, *, timeout: float | None = None) -> Job[None]:
        """Register the cache with RDMA and NIXL again after its memory was remapped. Call this before the next hand-off."""
        return Job(self._session.context.jobs, "register_memory", self._session.register_memory, timeout)

    def _plan_load(self, tables: Sequence[Indices], sources: Sequence[_Source], requests: Sources) -> Credits:
        cache = self._tensors
        memory = self._session.memory
        ranks = [each.group_rank for each in sources if each.group_rank]
        max_credit = min(each.max_blocks for each in sources)
        if len(ranks) != len(sources) * isinstance(cache, GroupedCache):
            raise LayoutMismatchError("the caches do not match", where=WHERE, why="only one side has cache groups")
        if isinstance(cache, GroupedCache):
            return GroupCredits(cache, tables, requests, ranks, min(memory.max_blocks, max_credit))
        return BlockCredits(tables[0], requests, choose_segment(memory, len(tables[0])), max_credit)

    def _call_each(self, addresses: Sequence[str], request: Notify | Decline) -> Job[None]:
        jobs = self._session.context.jobs
        name = request.name
        ask = partial(replace, request, seconds=min(jobs.get_timeout(None), _MAX_SECONDS))
        requests = tuple((source.sidecar, ask(local_rank=source.local_rank)) for source in _parse_sources(addresses))

        async def call() -> None:
            if requests:
                await IncomingHandoff(self._session, _Receiver(f"contacting the senders of {name}", requests))

        return Job(jobs, f"contacting the senders of {name}", call, None)


class _Handoff(CacheJob):
    """A background send or receive of KV blocks. It counts as done only once it can no longer access the KV cache.

    Its asyncio task may end earlier, as soon as success or failure is known, so that closing the client never waits for a peer.
    """

    def __init__(self, session: TransferSession, what: str, timeout: float | None) -> None:
        self._session = session
        self._verdict: Future[tuple[Sequence[HandoffReport], KvferryError | None]] = Future()
        super().__init__(session.context.jobs, what, self._await_verdict, timeout)
        session.handoffs.add(self)
        self.future.add_done_callback(lambda _: session.handoffs.discard(self))

    async def _await_verdict(self) -> list[HandoffReport]:
        reports, error = await await_or_stop(asyncio.wrap_future(self._verdict), partial(self._session.engine.run, self._stop))
        if error is not None:
            raise error
        return sorted(reports, key=attrgetter("request"))

    def _finish(self, task: asyncio.Task[list[HandoffReport]]) -> None:
        if self._verdict.done():
            self._conclude(task)
        else:
            # The client was closed before this hand-off's asyncio task could start. The task's own clean-up never ran, so stop
            # the hand-off here.
            self._verdict.add_done_callback(lambda _: self._jobs.loop.call_soon_threadsafe(self._conclude, task))
            self._session.engine.run(self._stop)

    def _conclude(self, task: asyncio.Task[list[HandoffReport]]) -> None:
        super()._finish(task)

    def _stop(self) -> None:
        raise NotImplementedError


class OutgoingHandoff(_Handoff):
    """The sending side of a hand-off. Keep the written blocks unchanged until it is done."""

    def __init__(
        self,
        session: TransferSession,
        tensors: KVTensors | GroupedCache,
        offer: Offer,
        num_blocks: int,
        timeout: float | None,
        *,
        reusable: bool,
    ) -> None:
        terms = replace(offer, lengths=(num_blocks,), is_reusable=bool(reusable), needs_pieces=isinstance(tensors, GroupedCache))
        self._tensors = tensors
        self._num_blocks = num_blocks
        self._num_written = [0] * session.worker.layout.layers
        self._table = np.empty((len(self._num_written), self._num_blocks), np.int64)
        # For each write() call, the index after its last block, and the device event after which its KV is ready. An entry is
        # dropped once all of its blocks have been made available to receivers.
        self._events: list[tuple[int, DeviceEvent]] = []
        self._metadata = b""
        self._out = Outgoing(terms, lambda reports, error: self._verdict.set_result((reports, error)))
        super().__init__(session, f"sending {terms.name}", timeout)
        session.engine.run(self._start_offer)

    def write(
        self,
        blocks: Integers,
        layer: int | None = None,
        *,
        other_blocks: Sequence[Integers] = (),
        metadata: bytes = b"",
        after: DeviceEvent | None = None,
    ) -> None:
        """Send the next ``blocks`` of one layer, or of all layers. Call it from one thread. After a failure it has no effect.

        Args:
            other_blocks: If the cache is a list of :class:`CacheGroup`, all blocks of each group after the first. Pass them only
                with the last write. ``blocks`` always belongs to the first group.
            metadata: Up to 1 MiB for the receivers, such as the first token. The last non-empty value is delivered.
            after: A device event recorded after the kernels that compute the pages. By default, the send waits for the work
                queued on the current stream.
        """
        ids = self._tensors.check_blocks(blocks)
        layers = range(len(self._num_written))
        if layer is not None:
            if layer not in layers:
                raise InvalidRequestError(f"layer {layer} is outside the cache of {len(layers)} layers", field="layer")
            layers = range(layer, layer + 1)
        first, *others = {self._num_written[each] for each in layers}
        if others:
            raise InvalidRequestError("the layers have different numbers of written blocks", hint="Name a layer.", field="layer")
        if first + max(1, len(ids)) > self._num_blocks:
            why = f"{first} of {self._num_blocks} are already written"
            raise InvalidRequestError(f"cannot write {len(ids)} more blocks", why=why, field="blocks")
        engine = self._session.engine
        start = min(self._num_written)
        end = first + len(ids)
        if end < self._num_blocks and len(other_blocks):
            raise InvalidRequestError("only the last write takes other_blocks", field="other_blocks")
        tables = [self._table[0], *(_check_others(self._tensors, other_blocks) if end == self._num_blocks else ())]
        self._metadata = _copy_metadata(metadata) or self._metadata
        self._table[layers.start : layers.stop, first:end] = ids
        if isinstance(self._tensors, GroupedCache):
            self._out.pack = partial(_pack, self._tensors, tables, end)
            self._metadata = add_lengths(tables, self._metadata) if end == self._num_blocks else self._metadata
        self._num_written[layers.start : layers.stop] = [end] * len(layers)
        self._events.append((end, self._session.copier.device.record_event() if after is None else after))
        # A block is offered to receivers only once all its layers have been written.
        if (stop := min(self._num_written)) > start:
            event = join_events([event for _, event in self._events])
            table = self._table[:, start:stop]
            self._events = [each for each in self._events if each[0] > stop]
            with engine.batch:
                engine.run(engine.sender.prefetch, self._out, start, table, event, [])
                metadata = self._metadata if stop == self._num_blocks else b""
                engine.run(engine.sender.hold, self._out, start, table, event, metadata, tables[1:])

    def _start_offer(self) -> None:
        sender = self._session.engine.sender
        name = self._out.terms.name
        if any(other.terms.name == name and not other.is_closed for other in sender.offers):
            sender.withdraw(self._out, InvalidRequestError(f"a hand-off named {name} is in flight", field="name"))
        else:
            sender.offer(self._out)

    def _stop(self) -> None:
        error = make_abort_error(self._out.terms.name, "sender", "timed out")
        self._session.engine.sender.withdraw(self._out, error)


class IncomingHandoff(_Handoff):
    """The receiving side of a hand-off. Do not use or free the destination blocks until the hand-off is done.

    After a failure, an RDMA or NIXL transfer may still be writing to those blocks. Until it has stopped, the hand-off is not
    done, and ``outcome`` and :meth:`result` raise BlocksHeldError.
    """

    _may_be_held = True

    def __init__(self, session: TransferSession, receiver: _Receiver) -> None:
        what, watched, plan, after, timeout, is_staged = receiver
        self.uses_blocks = plan is not None
        name = RequestId(f"{watched[0][1].name}#{new_key()}")
        self._load = Incoming(name, plan, watched, after, self._end, checks_size=True, on_held=self._report, is_staged=is_staged)
        address, request = watched[0]
        if type(request) is Watch:
            self._load.demand = Demand(request, (address, request.local_rank), request.num_blocks)
        self._ended: Future[None] = Future()
        super().__init__(session, what, timeout)
        session.engine.run(session.engine.receiver.load, self._load)

    @property
    def metadata(self) -> bytes:
        """The bytes that the sender attached to the KV, such as the first token. Valid once the hand-off has succeeded.

        With several senders, they come from the first one that attached any.
        """
        return self._load.metadata

    def _stop(self) -> None:
        # Abort with the message of the original failure, if there is one. If an RDMA or NIXL transfer keeps writing after the
        # abort, the receiver logs a warning that its blocks cannot be reused yet, and quotes this message as the cause.
        what = self._error.what if self._error else f"{self._what} was aborted"
        self._session.engine.receiver.abort(self._load, CancelledByCallerError(what))

    def _conclude(self, task: asyncio.Task[list[HandoffReport]]) -> None:
        finish = super()._conclude
        if self._ended.done():
            finish(task)
            return
        self._timer.cancel()
        self.outcome.set_exception(BlocksHeldError(cast(KvferryError, self._get_error(task))))
        self._ended.add_done_callback(lambda _: self._jobs.loop.call_soon_threadsafe(finish, task))

    def _end(self, load: Incoming) -> None:
        self._ended.set_result(None)
        if not self._verdict.done():
            self._report(load)

    def _report(self, load: Incoming) -> None:
        # If the hand-off has failed, tell every sending rank that its KV is no longer wanted. A sender that is not currently
        # serving this receiver would otherwise not learn of the failure.
        if load.error is not None and load.plan is not None:
            engine = self._session.engine
            declines = tuple((address, Decline(each.name, each.local_rank)) for address, each in load.watched)
            engine.run(engine.receiver.load, Incoming(load.name, None, declines, None, lambda _: None))
        error = load.error
        if error is None and isinstance(load.plan, GroupCredits):
            try:
                load.metadata = load.plan.read_metadata()
            except KvferryError as mismatch:
                error = mismatch
        self._verdict.set_result((load.reports, error))


def _check_others(cache: KVTensors | GroupedCache, other_blocks: Sequence[Integers]) -> list[Indices]:
    if isinstance(cache, GroupedCache):
        return cache.check_others(other_blocks)
    if len(other_blocks):
        raise InvalidRequestError("other_blocks needs a cache with groups", field="other_blocks")
    return []


def _pack(cache: GroupedCache, tables: Sequence[Indices], num_written: int, pieces: Sequence[Piece], first_slot: int) -> Payload:
    return partial(cache.pack(pieces, tables, num_written).build_copies, first=first_slot)


def _parse_sources(addresses: str | Sequence[str]) -> list[_Source]:
    sources = []
    for address in [addresses] if isinstance(addresses, str | bytes) or not isinstance(addresses, Iterable) else addresses:
        match = re.fullmatch(
            r"([^/#\s]+:\d+)/(\d{1,9})/([1-9]\d{0,8})(?:/(\d{1,4})/([1-9]\d{0,3})(?:/([0-9a-f]+))?)?", str(address).strip()
        )
        if not (match and int(match[2]) <= MAX_BLOCKS and _is_unicode(match[1])):
            hint = "Pass the address of the sender's PagedCache."
            raise InvalidRequestError(f"invalid source {address!r}", hint=hint, field="source")
        group_rank = GroupRank(int(match[4]), int(match[5]), int(match[6] or "0", 16)) if match[4] else None
        sources.append(_Source(match[1], int(match[2]), int(match[3]), group_rank))
    return sources


def _is_unicode(text: str) -> bool:
    return text.encode(errors="replace").decode() == text


def _copy_metadata(metadata: bytes) -> bytes:
    try:
        view = memoryview(metadata)
    except TypeError:
        raise InvalidRequestError(f"metadata must be bytes, got {type(metadata).__name__}", field="metadata") from None
    if view.nbytes > _MAX_METADATA_BYTES:
        raise InvalidRequestError(f"metadata can have at most {_MAX_METADATA_BYTES} bytes", field="metadata")
    return view.tobytes()


def _check_name(name: str) -> RequestId:
    if not isinstance(name, str) or not 0 < len(name) <= _MAX_NAME or not _is_unicode(name):
        raise InvalidRequestError(f"name must be a string of 1 to {_MAX_NAME} characters", field="name")
    return RequestId(name)


def _check_note(note: bytes) -> bytes:
    if not isinstance(note, bytes) or len(note) > _MAX_NOTE_BYTES:
        raise InvalidRequestError(f"note must be at most {_MAX_NOTE_BYTES} bytes", field="note")
    return note
