"""The public classes for hand-offs. None of their methods blocks, except ``result``."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from operator import index

from kvferry.control import Pull
from kvferry.errors import InvalidRequestError
from kvferry.handoff import HandoffReport
from kvferry.types import RequestId
from kvferry.workers.client.handoff.receiver import Receiver, Source
from kvferry.workers.client.handoff.sender import Chunk, Offer
from kvferry.workers.client.handoff.session import TransferSession
from kvferry.workers.client.jobs import Job
from kvferry.workers.client.tensors import Integers, KVTensors
from kvferry.workers.device.base import Event

__all__ = ["IncomingHandoff", "OutgoingHandoff", "PagedCache"]

_MAX_NAME = 200
_MAX_NOTE_BYTES = 4096
_MAX_METADATA_BYTES = 1 << 20


class PagedCache:
    """A cache that ``Client.register`` has prepared for hand-offs. Thread-safe."""

    def __init__(self, session: TransferSession, tensors: KVTensors, get_weight_version: Callable[[], str]) -> None:
        self._session = session
        self._tensors = tensors
        self._get_weight_version = get_weight_version

    @property
    def address(self) -> str:
        """The string that receivers pass as ``source``. It changes if the sidecar restarts on another port."""
        return self._session.address

    @property
    def is_attached(self) -> bool:
        """Whether the sidecar is there. While it is not, hand-offs fail with PeerUnavailableError."""
        return self._session.attachment is not None

    def send(
        self, name: str, num_blocks: int, *, num_receivers: int = 1, reusable: bool = False, timeout: float | None = None
    ) -> OutgoingHandoff:
        """Offer ``num_blocks`` blocks under a unique ``name``. Supply them with :meth:`OutgoingHandoff.write`.

        ``num_receivers`` is the number of ranks that list this one as a source. A ``reusable`` name can be sent again after
        success, so a surplus receiver waits instead of failing.
        """
        if index(num_blocks) < 1 or index(num_receivers) < 1:
            raise InvalidRequestError("num_blocks and num_receivers must be at least 1", field="num_blocks")
        offer = Offer(
            _check_name(name), self._session.worker.layout.layers, num_blocks, num_receivers, self._get_weight_version()
        )
        return OutgoingHandoff(self._session, self._tensors, offer, num_blocks, timeout, reusable=reusable)

    def receive(
        self,
        name: str,
        blocks: Integers,
        source: str | Sequence[str],
        *,
        note: bytes = b"",
        after: Event | None = None,
        timeout: float | None = None,
    ) -> IncomingHandoff:
        """Receive the hand-off ``name`` into ``blocks``, before or after its sender has started. On failure they are undefined.

        Args:
            source: The sender's :attr:`address`, or those of the ranks that together hold this rank's layers and heads once.
            note: Up to 4 KiB for the senders' :meth:`expect`.
            after: A device event behind the last use of the blocks. By default, the work queued on the current stream.
        """
        session, jobs = self._session, self._session.context.jobs
        sources = _parse_sources(source)
        ids = self._tensors.check_blocks(blocks, distinct=True)
        if not sources or not len(ids):
            raise InvalidRequestError(
                "a hand-off needs at least one block and one source", field="blocks" if sources else "source"
            )
        request = Pull(_check_name(name), num_blocks=len(ids), weight_version=self._get_weight_version(), note=_check_note(note))
        event = session.copier.device.record_event() if after is None else after
        return IncomingHandoff(session, Receiver(jobs, session.pull, request, sources, ids, event, jobs.get_timeout(timeout)))

    def expect(self, name: str, *, timeout: float | None = None) -> Job[bytes]:
        """Wait for a receiver of ``name`` before :meth:`send`, so as not to compute KV that has no room. Returns its note."""
        session, checked = self._session, _check_name(name)
        work = partial(session.run, lambda _: session.offers.expect(checked))
        return Job(session.context.jobs, f"waiting for the receiver of {name}", work, timeout)

    def notify(self, name: str, sources: Sequence[str], note: bytes = b"") -> Job[None]:
        """Complete :meth:`expect` on ranks that need not send, because others hold the same KV."""
        return self._call_each(sources, Pull(_check_name(name), note=_check_note(note)))

    def decline(self, name: str, sources: Sequence[str]) -> Job[None]:
        """Fail the hand-off ``name`` on its senders instead of receiving it."""
        return self._call_each(sources, Pull(_check_name(name), abort=True))

    def withdraw(self, name: str) -> None:
        """Fail the present and future receivers of ``name`` instead of sending it."""
        self._session.context.jobs.loop.call_soon_threadsafe(self._session.offers.cancel, _check_name(name), "sender")

    def _call_each(self, addresses: Sequence[str], request: Pull) -> Job[None]:
        jobs, sources = self._session.context.jobs, _parse_sources(addresses)

        async def call() -> None:
            seconds = jobs.get_timeout(None)
            calls = (self._session.pull(each, replace(request, local_rank=each.local_rank), seconds) for each in sources)
            await asyncio.gather(*map(jobs.spawn, calls))

        return Job(jobs, f"contacting the senders of {request.name}", call, None)


class OutgoingHandoff(Job[list[HandoffReport]]):
    """The sending side of a hand-off. Keep the written blocks unchanged until it is done."""

    def __init__(
        self,
        session: TransferSession,
        tensors: KVTensors,
        offer: Offer,
        num_blocks: int,
        timeout: float | None,
        *,
        reusable: bool,
    ) -> None:
        self._session = session
        self._tensors = tensors
        self._offer = offer
        self._num_blocks = num_blocks
        self._num_written = [0] * session.worker.layout.layers
        work = partial(session.run, partial(session.offers.run, offer, reusable=reusable))
        super().__init__(session.context.jobs, f"sending {offer.name}", work, timeout)

    def write(self, blocks: Integers, layer: int | None = None, *, metadata: bytes = b"", after: Event | None = None) -> None:
        """Send the next ``blocks`` of one layer, or of all layers. Call it from one thread. After a failure it has no effect.

        Args:
            metadata: Up to 1 MiB for the receivers, such as the first token. The last non-empty value is delivered.
            after: A device event behind the kernels that compute the pages. By default, the work queued on the current stream.
        """
        ids, layers = self._tensors.check_blocks(blocks), range(len(self._num_written))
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
        metadata = _copy_metadata(metadata)
        for each in layers:
            self._num_written[each] += len(ids)
        event = self._session.copier.device.record_event() if after is None else after
        self._jobs.loop.call_soon_threadsafe(self._offer.add, Chunk(layers, first, ids, event, metadata))


class IncomingHandoff(Job[list[HandoffReport]]):
    """The receiving side of a hand-off. Do not use or free its blocks until it is done."""

    def __init__(self, session: TransferSession, receiver: Receiver) -> None:
        self._receiver = receiver
        super().__init__(
            receiver.jobs, f"receiving {receiver.request.name}", partial(session.run, receiver.run), receiver.seconds
        )

    @property
    def metadata(self) -> bytes:
        """The metadata of the first source that wrote any. Valid once the hand-off has succeeded."""
        return self._receiver.metadata


def _parse_sources(addresses: str | Sequence[str]) -> list[Source]:
    if isinstance(addresses, str | bytes) or not isinstance(addresses, Iterable):
        return [Source.parse(addresses)]
    return [Source.parse(each) for each in addresses]


def _copy_metadata(metadata: bytes) -> bytes:
    try:
        view = memoryview(metadata)
    except TypeError:
        raise InvalidRequestError(f"metadata must be bytes, got {type(metadata).__name__}", field="metadata") from None
    if view.nbytes > _MAX_METADATA_BYTES:
        raise InvalidRequestError(f"metadata can have at most {_MAX_METADATA_BYTES} bytes", field="metadata")
    return view.tobytes()


def _check_name(name: str) -> RequestId:
    if not isinstance(name, str) or not 0 < len(name) <= _MAX_NAME:
        raise InvalidRequestError(f"name must be a string of 1 to {_MAX_NAME} characters", field="name")
    return RequestId(name)


def _check_note(note: bytes) -> bytes:
    if not isinstance(note, bytes) or len(note) > _MAX_NOTE_BYTES:
        raise InvalidRequestError(f"note must be at most {_MAX_NOTE_BYTES} bytes", field="note")
    return note
