"""Sends the checksums of a hand-off's source pages, with which the receiver verifies what has arrived."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from kvferry.handoff import Ticket
from kvferry.transfer.integrity.checksums import MAX_CHECKSUMS, checked_blocks
from kvferry.transfer.protocol.wire import encode_checksums
from kvferry.transfer.send.handoff import Handoff
from kvferry.transfer.send.open_handoffs import OpenHandoffs


class ChecksumSender:
    """Computes the checksums of one link's hand-offs and sends them to the receiver.

    Call :meth:`claim` under the link's lock to learn whether a hand-off's checksums are due. If they are, release the lock and
    call :meth:`finish`, which hashes the pages.
    """

    def __init__(self, shared: OpenHandoffs) -> None:
        self._shared = shared

    def claim(self, handoff: Handoff) -> bool:
        """Return whether the caller should now send a KV transfer's checksums. The caller must hold the connection's lock.

        This returns True only once per transfer, after all its pages are ready. If the pages are being hashed in the background,
        it returns False until the last write to the peer has completed. The thread that handles that completion can then send the
        checksums, which saves waking another thread.
        """
        session = handoff.session
        running = handoff.running_checksums
        if handoff.has_claimed_checksums or not session.needs_checksums:
            return False
        handoff.has_claimed_checksums = running is None or not session.is_sending or not running.advance_all()
        return handoff.has_claimed_checksums

    def finish(self, handoff: Handoff) -> None:
        """Compute a hand-off's checksums and send them to the receiver. All of its source pages must be ready."""
        send = partial(self._send, handoff)
        if handoff.running_checksums is not None:
            if (checksums := handoff.running_checksums.finish(send, is_awaited=True)) is not None:
                send(checksums)
        elif handoff.summing is not None:
            handoff.summing(send)

    def enqueue(self, ticket: Ticket, checksums: Sequence[int]) -> None:
        """Queue the messages that carry a transfer's block checksums to the receiver. The caller must hold the link's lock."""
        shared = self._shared
        grant = ticket.grant
        for first in range(0, len(checksums), MAX_CHECKSUMS):
            # On a link with several connections, checksum messages can be reordered or repeated. Each message therefore
            # carries the index of the first block that it covers.
            is_placed = getattr(shared.carrier, "needs_placed_checksums", False)
            block = checked_blocks(ticket.layout, grant)[first] if is_placed else None
            message = encode_checksums(grant.grant, grant.epoch, checksums[first : first + MAX_CHECKSUMS], block)
            shared.transmitter.control_messages.append(message)

    def _send(self, handoff: Handoff, checksums: Sequence[int]) -> None:
        """Send the source checksums to the peer, unless the hand-off has failed or ended."""
        shared = self._shared
        with shared.lock:
            if not handoff.session.needs_checksums:
                return
            self.enqueue(handoff.ticket, checksums)
            handoff.session.vouched()
            shared.transmitter.send()
            if shared.transmitter.control_messages:
                # Wake the polling thread, so that it retries the control messages that could not be sent now.
                shared.carrier.wake()
        if handoff.session.state.ended:
            shared.resolve_ended([handoff])
