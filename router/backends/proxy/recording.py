"""The interface through which a proxied request records its output, so that another instance can continue the request.

There are two ways to continue a request:

- By *trail* (``resume/recording.py``): kvferry's plug-in appends a record to each event, and the next instance replays them.
- By *text* (``failover/recording.py``): for an engine without the plug-in, the router appends the output's tokens to the prompt.

A :class:`Recording` lasts across a request's attempts, and gives each attempt a :class:`Recorder`. The base classes record
nothing, and serve the requests that cannot fail over.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NamedTuple

from kvferry.common.protocol.trails import Action, Offer, Withheld
from kvferry.router.backends.proxy.failover.journal import Journal
from kvferry.router.backends.proxy.failover.transcript import Transcript
from kvferry.router.backends.proxy.resume.trail import Trail
from kvferry.router.payloads import sse

Detokenize = Callable[[Mapping[str, Any], list[int]], Awaitable[str]]
"""Calls the decode instance's ``/detokenize`` with extra body fields and token IDs, and returns the text."""

FindFailure = Callable[[bytes], Exception | None]
"""Returns the engine failure that an SSE event reports, or None for any other event."""

Emit = Callable[[bytes], Awaitable[None]]
"""Queues SSE events for the client. Empty output means that the engine has made progress which the client does not see."""


class TokenCounts(NamedTuple):
    num_prompt_tokens: int
    num_output_tokens: int


class Recorder:
    """Adapts one attempt's engine requests to the way of recording, and records the events that the client receives.

    Attributes:
        needs_token_ids: The engine must include token IDs in its stream.
        reads_events: The recorder needs each event whole, so large arrays must not be replaced with placeholders first.
        rewrites_stream: The attempt has another prompt than the client's, so every event must be rewritten for the client.
        prompt_ids: The token IDs of that other prompt. :meth:`build_body` sets them.
        trail: The request's trail, if it has one. Only such a request can be moved off a running instance.
    """

    needs_token_ids = False
    reads_events = False
    rewrites_stream = False
    prompt_ids: list[int] | None = None
    trail: Trail | None = None

    @property
    def has_stopped(self) -> bool:
        """Whether the router itself has matched a stop string, and must therefore end the stream."""
        return False

    async def build_body(self, body: Mapping[str, Any], detokenize: Detokenize) -> Mapping[str, Any]:
        """Return the request body for this attempt. A second call returns ``body`` unchanged."""
        return body

    def get_fields(self) -> dict[str, str]:
        """Return the body fields from which an instance restores the earlier output of a resumed request."""
        return {}

    def get_headers(self, action: Action | None, offer: Offer | None, *, is_move: bool) -> dict[str, str]:
        """Return the headers that ask an instance to record or resume the request. ``action`` is None for the decode request."""
        return {}

    def is_ignored(self, response_headers: Mapping[str, str]) -> bool:
        """Return whether the decode instance's response shows that it has ignored the request to record or resume."""
        return False

    def split_batch(self, events: bytes) -> tuple[bytes, Withheld | None]:
        """Return the SSE events to relay, and the error or abort that the plug-in has withheld for the router to judge."""
        return events, None

    def note_engine_ending(self) -> None:
        """Rule out a failover, because the client is about to receive the engine's own error or abort event."""

    async def relay(self, events: bytes, find_failure: FindFailure, emit: Emit) -> None:
        """Record a batch of SSE events and emit what the client should receive. Raises a failure that calls for a failover."""
        await emit(events)

    def forward(self, chunk: bytes, is_ordinary: Callable[[bytes], bool], send: Callable[[bytes], bool]) -> bool:
        """Record a framed HTTP chunk and send it straight to the client. Return False if it must go through :meth:`relay`.

        ``is_ordinary`` returns whether a chunk is mid-stream output that needs no decision by the attempt.
        """
        return is_ordinary(chunk) and send(chunk)

    def get_journal(self) -> Journal | Trail | None:
        """Return the journal or trail to which the native relay adds the events that it forwards."""
        return self.trail


class Recording:
    """What the client of one request has received so far, in the form that another instance needs to continue the request.

    Args:
        obstacle: Why the request is not recorded, for the client's error message if its instance fails.

    Attributes:
        defers_folding: Large arrays in events are replaced with placeholders only after the events have been recorded.
        trail: The plug-in's records, in a recording by trail.
        journal: The raw token IDs and events, in a recording by text until its first failover.
        transcript: The parsed stream, in a recording by text from its first failover on.
    """

    defers_folding = False
    trail: Trail | None = None
    journal: Journal | None = None
    transcript: Transcript | None = None

    def __init__(self, obstacle: str | None = None) -> None:
        self._obstacle = obstacle

    @property
    def is_resumed(self) -> bool:
        """Whether new attempts continue after the recorded output, instead of starting over."""
        return False

    @property
    def overrides_usage(self) -> bool:
        """Whether the recorded token counts replace the engine's usage, which then describes another prompt than the client's."""
        return False

    @property
    def lacks_token_ids(self) -> bool:
        """Whether the recording depends on token IDs in the stream, and the engine has sent none so far."""
        return False

    def create_recorder(self) -> Recorder:
        """Return the recorder for the request's next attempt."""
        return Recorder()

    def find_obstacle(self) -> str | None:
        """Return why no other instance can continue after the recorded output, or None if one can."""
        return self._obstacle

    def resume(self) -> None:
        """Make the request's later attempts continue after the recorded output."""

    def build_ending(self) -> bytes | None:
        """Return the stream's missing final events if the router can write them without an engine, and otherwise None."""
        return None

    def has_finished_sequence(self) -> bool:
        """Return whether a sequence already has its last token, so that a resumed attempt may only send the final events."""
        return False

    def list_output(self) -> list[int]:
        """Return the recorded output token IDs of a request with one sequence."""
        return []

    def count_tokens(self) -> TokenCounts | None:
        """Return the recorded lengths of the prompt and the output, or None if the request is not recorded."""
        return None

    def count_output(self) -> int:
        """Return the number of recorded output tokens, of all samples together."""
        counts = self.count_tokens()
        return counts.num_output_tokens if counts else 0


async def relay_recorded(log: Journal | Trail, events: bytes, find_failure: FindFailure, emit: Emit) -> None:
    """Record and emit SSE events up to the first error event, and then raise that event's failure.

    Nothing is awaited between recording and emitting, so that ``log`` holds exactly what the client receives.
    """
    outputs = []
    failure = None
    for event in sse.split_events(events):
        if log.is_started and (failure := find_failure(event)):
            break
        outputs.append(log.record(event))
    if outputs:
        await emit(b"".join(outputs))
    if failure:
        raise failure
