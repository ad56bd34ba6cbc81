"""Carries the checksums of vLLM's ``enable_kv_checksum`` from rank 0 of a prefill instance to rank 0 of a decode instance.

vLLM computes and compares the checksums, and puts them into the prefill response. A decode request that the router sent before
that response lacks them. They also exist only one step after the KV, when its transfer may have ended. They therefore travel as
the metadata of a second hand-off, which has no KV. That does not delay the KV, and works with every transport and sharding.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from kvferry.errors import KvferryError, ProtocolError
from kvferry.transfer.exchange.messages import Finish, Offer, Pages, PageState
from kvferry.transfer.exchange.reading import WHERE, is_peer_abort
from kvferry.types import RequestId
from kvferry.workers.handoff.credits import Credit
from kvferry.workers.handoff.engine import HandoffEngine
from kvferry.workers.handoff.receiver import Incoming
from kvferry.workers.handoff.sender import Outgoing, new_key
from kvferry.workers.vllm.metadata import Load, Prompt


class ChecksumOffer:
    """Lets a decode rank request the KV checksums of a prompt whose prefill is starting.

    It is not thread-safe, so use it only in callbacks of ``HandoffEngine.run``.
    """

    def __init__(self, engine: HandoffEngine, prompt: Prompt) -> None:
        self._engine = engine
        name = _name_offer(prompt.name)
        # The checksums travel as the metadata of a hand-off without KV. It declares one dummy block, which becomes available only
        # with the checksums, so that a decode rank that asks early waits for them.
        self._out = Outgoing(Offer(new_key(), name, (1,), prompt.digest), lambda *_: None)
        engine.sender.offer(self._out)

    def publish(self, checksums: bytes) -> None:
        """Send the checksums to the decode rank. ``checksums`` is empty if vLLM could not compute them."""
        if not self._out.is_closed:
            self._engine.post(Pages(self._out.terms.key, 0, 1, PageState.ON_DEMAND, metadata=checksums))

    def withdraw(self) -> None:
        self._engine.sender.withdraw(self._out)

    def withdraw_after(self, seconds: float) -> None:
        """Stop offering the checksums after ``seconds``.

        The timeout is needed because a decode instance that already has the checksums, or ignores them, never requests them.
        """
        loop = self._engine.loop
        loop.call_soon_threadsafe(loop.call_later, seconds, self._engine.run, self.withdraw)


def request_checksums(load: Load, seconds: float, on_end: Callable[[Incoming], None]) -> Incoming:
    """Return a transfer that fetches the prefill instance's vLLM checksums for the KV that ``load`` has received.

    The checksums arrive in the returned transfer's ``metadata``.

    Start the transfer only after the KV has arrived, because the checksums may not exist before. It does not wait for them, so
    that it fails at once if the prefill instance has checksums disabled.
    """
    source = load.source
    request = Finish(_name_offer(source.name), dp_rank=source.dp_rank or 0, digest=load.digest, seconds=seconds)
    return Incoming(request.name, _MetadataCredit(source.addresses[0], request), (), None, on_end)


def explain_missing_checksums(error: KvferryError | None) -> KvferryError:
    """Return the error of a load whose request for checksums has failed with ``error``, or returned none."""
    if error is not None and not (isinstance(error, ProtocolError) or is_peer_abort(error)):
        return error
    return ProtocolError(
        "the prefill instance sent no KV checksums",
        where=WHERE,
        why="it does not compute them, or its prefill was preempted or aborted",
        hint='Set "enable_kv_checksum": true on the prefill instances before the decode instances.',
    )


class _MetadataCredit:
    """Plans a transfer that fetches only a hand-off's metadata, which holds the KV checksums.

    It takes one request to the prefill rank, and needs no staging memory because no KV is received.
    """

    def __init__(self, address: str, request: Finish) -> None:
        self.is_spent = False
        self._finish = address, request

    def take(self, promised: Sequence[int] | None, num_receivable: int = 0) -> Credit:
        self.is_spent = True
        return Credit((), 0, (), finish=self._finish)


def _name_offer(transfer: RequestId) -> RequestId:
    return RequestId(f"{transfer}#checksums")
