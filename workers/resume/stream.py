"""The state of one resumable request: its replayed output, its newly recorded output, and the bytes for the router. Pure."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import msgspec

from kvferry.common.protocol.trails import (
    RECORD_KEY,
    REFUSAL_STATUS,
    SILENT_HEAD,
    WITHHELD_PREFIX,
    Action,
    Computation,
    Difference,
    Offer,
    Output,
    Record,
    Withheld,
)
from kvferry.workers.resume.computation import describe_difference
from kvferry.workers.resume.events import EventLog

_EVENT_END = b"}\n\n"
# Output that produces no client event is reported to the router once it fills a block of this many tokens. More often would not
# help, because a move recomputes a partial block anyway.
_BLOCK_TOKENS = 16

_encode = msgspec.json.Encoder().encode


class Stream:
    """A request that the router can resume elsewhere. The engine's adapter reports its outputs to this object.

    ``action`` says whether to record, resume or prefill it, and ``earlier`` has the records of its output on previous instances.

    Attributes:
        earlier_outputs: What the engine must take as already generated, in the order in which its parsers must get it.
        earlier_ids: The IDs and the creation time that the client has seen, as JSON text. The response's own ID comes first.
        offer: Where to get the KV of the prompt and the earlier output, instead of from a prefill instance.
        send_silent: Sends the result of :meth:`take_silent_event`. It is None unless the router accepts such events.
        earlier_prompt: The prompt's tokens on the previous instance, if the router has sent them. They replace the engine's own.
        prompt_tokens: The engine's prompt, if another instance can adopt it. The adapter sets this, and need not copy the tokens.
        is_move: The request still runs on its previous instance, so the engine may refuse it for lack of room.
        difference: Why the engine has refused the trail, if it has.
        versions: Its keys name all weights behind the output, oldest first. The adapter adds to them with :meth:`note_versions`.
        withdraw_offer: Ends the offer of this request's KV. The adapter sets it when it makes one.
    """

    def __init__(self, action: Action, earlier: Sequence[Record] = (), offer: Offer | None = None) -> None:
        last = earlier[-1] if earlier else Record()
        self.action = action
        self.offer = offer
        self.earlier_outputs = [output for record in earlier for output in record.outputs]
        self.earlier_ids = [each for record in earlier for each in record.ids]
        self.events = EventLog(earlier)
        self.send_silent: Callable[[], Awaitable[None]] | None = None
        self.earlier_prompt: list[int] | None = None
        self.prompt_tokens: Sequence[int] | None = None
        self.is_move = False
        self.difference = ""
        self.withdraw_offer: Callable[[], None] = lambda: None
        self._earlier_computations = {each.prompt: each.computation for each in self.earlier_outputs if each.computation}
        self._computations = dict(self._earlier_computations)
        self.versions: dict[str, None] = {}
        for output in self.earlier_outputs:
            if output.computation:
                self.note_versions(output.computation.versions)
        # This counts the tokens that the router's records cover. It is None before the first event.
        self._num_recorded = last.num_prompt_tokens + last.num_output_tokens if earlier else None
        self._num_prompt_tokens = last.num_prompt_tokens
        self._num_output_tokens = last.num_output_tokens
        self._has_finished = last.has_finished
        self._pending: list[Output] = []
        # These are the numbers of output tokens that the parsers have finished, and that `flush_at` waits for.
        self._num_parsed = self._num_awaited = -1
        # A resumed stream reports its first new output at once, because the router waits for that before it completes a move.
        self._is_taking_over = bool(earlier)
        self._rest = b""
        self._failure: tuple[int, str] | None = None
        self._withheld: list[bytes] = []
        self._is_closed = False

    def list_tokens(self, prompt: int, sample: int) -> list[int]:
        """Return the earlier output of one sequence."""
        return [token for each in self.earlier_outputs if (each.prompt, each.sample) == (prompt, sample) for token in each.tokens]

    def get_earlier_computation(self, prompt: int) -> Computation | None:
        """Return the model and settings behind a prompt's latest earlier output.

        The result is None if the prompt has no output, or if an earlier release recorded it.
        """
        return self._earlier_computations.get(prompt)

    def note_versions(self, versions: Sequence[str]) -> None:
        self.versions.update(dict.fromkeys(versions))

    def add_output(self, output: Output, num_prompt_tokens: int = 0) -> None:
        """Record a new output, before the parsers get it. Give a prompt's length with its first output.

        The output's model and settings are recorded only if they have changed.
        """
        if output.computation == self._computations.get(output.prompt):
            output.computation = None
        elif output.computation is not None:
            self._computations[output.prompt] = output.computation
        self._pending.append(output)
        self._num_prompt_tokens += num_prompt_tokens
        self._num_output_tokens += len(output.tokens)
        self._has_finished |= output.finish_reason is not None

    async def flush(self) -> None:
        """Report output that has produced no client event to the router. Call this when the parsers have finished an output."""
        self._num_parsed = self._num_output_tokens
        if self._pending and self.send_silent:
            await self.send_silent()

    async def flush_at(self, num_output_tokens: int) -> None:
        """Send the router all unreported output once the parsers have finished ``num_output_tokens`` tokens, which may be now."""
        self._num_awaited = num_output_tokens
        if self._num_parsed == self._num_output_tokens:
            await self.flush()

    def take_silent_event(self) -> bytes:
        """Return a router-only event for the output that has produced no client event, or b"" if none is due yet."""
        if self._num_recorded is None or self._failure or self.events.num_repeats:
            return b""
        num_tokens = self._num_prompt_tokens + self._num_output_tokens
        # The last token is not counted, because it has no KV yet.
        fills_block = (num_tokens - 1) // _BLOCK_TOKENS > max(0, self._num_recorded - 1) // _BLOCK_TOKENS
        is_awaited = self._is_taking_over or self._num_output_tokens == self._num_awaited
        if not fills_block and not (self._pending and is_awaited):
            return b""
        return self._append_record(SILENT_HEAD, (), is_visible=False)

    def fail(self, status: int, message: str) -> None:
        """Mark the stream as failed, and withhold its further events. ``status`` is 0 for an abort. The first failure counts."""
        self._failure = self._failure or (status, message)

    def refuse(self, difference: str) -> None:
        """Refuse to resume the stream. Whatever the engine responds from now on, the router gets only the ``difference``."""
        if self._failure is None:
            self.difference = difference
            self.fail(REFUSAL_STATUS, describe_difference(difference))

    def rewrite(self, body: bytes) -> bytes:
        """Take the next part of the engine's response, and return what the router gets now."""
        *blocks, self._rest = (self._rest + body).split(b"\n\n")
        return b"".join([self._rewrite_event(block + b"\n\n") for block in blocks])

    def close(self) -> bytes:
        """Return the final event that reports a failure or a refusal to the router, or b"" if there is none."""
        if self.events.num_repeats:
            self.refuse(Difference.EVENTS)
        if self._is_closed or self._failure is None:
            return b""
        self._is_closed = True
        withheld = Withheld(*self._failure, b"".join(self._withheld).decode(errors="replace"), self.difference)
        return b"%b%b}}\n\n" % (WITHHELD_PREFIX, _encode(withheld))

    def _rewrite_event(self, event: bytes) -> bytes:
        if self._is_closed:
            return b""
        if event.startswith((b":", b"event: ping\n")):
            return event
        is_repeat = self.events.num_repeats > 0
        is_json = event.endswith(_EVENT_END)
        if is_repeat and (self._failure or not is_json):
            return self.close()
        event, ids = self.events.add(event) if is_json else (event, [])
        if is_repeat:
            if not self.events.num_repeats and self.events.has_diverged:
                self.refuse(Difference.EVENTS)
                return self.close()
            return b""
        if self._failure:
            self._withheld.append(event)
            return b""
        return self._append_record(event[: -len(_EVENT_END)], ids, is_visible=True) if is_json else event

    def _append_record(self, head: bytes, ids: Sequence[str], *, is_visible: bool) -> bytes:
        outputs = tuple(self._pending)
        self._pending = []
        counts = self._num_prompt_tokens, self._num_output_tokens
        record = Record(self.events.checksum, *counts, outputs, tuple(ids), self._has_finished, is_visible)
        self._num_recorded = sum(counts)
        self._is_taking_over = False
        return b"".join((head, RECORD_KEY, _encode(record), _EVENT_END))
