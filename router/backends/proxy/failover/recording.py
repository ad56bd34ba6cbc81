"""Implements the recording interface for engines without kvferry's plug-in, which get the earlier output in the prompt."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np

from kvferry.router.backends.proxy.failover.continuation import Continuation
from kvferry.router.backends.proxy.failover.dialect import Dialect
from kvferry.router.backends.proxy.failover.journal import Journal
from kvferry.router.backends.proxy.failover.transcript import Transcript
from kvferry.router.backends.proxy.recording import (
    Detokenize,
    Emit,
    FindFailure,
    Recorder,
    Recording,
    TokenCounts,
    relay_recorded,
)
from kvferry.router.payloads import sse


class TextRecording(Recording):
    """Records a stream in a cheap, unparsed journal. The first failover replaces the journal with a parsed transcript."""

    def __init__(self, body: Mapping[str, Any], dialect: Dialect) -> None:
        super().__init__()
        self.journal = Journal(body, dialect)
        self._body = body
        self._dialect = dialect

    @property
    def is_resumed(self) -> bool:
        return self.transcript is not None

    @property
    def overrides_usage(self) -> bool:
        return self.is_resumed

    @property
    def lacks_token_ids(self) -> bool:
        return self.journal is not None and not self.journal.is_started

    def create_recorder(self) -> Recorder:
        if self.journal:
            return _JournalRecorder(self.journal)
        return _ContinuationRecorder(self._read_transcript(), self._dialect)

    def find_obstacle(self) -> str | None:
        return self._read_transcript().obstacle

    def resume(self) -> None:
        self.transcript = self._read_transcript()
        self.journal = None

    def build_ending(self) -> bytes | None:
        transcript = self._read_transcript()
        return transcript.build_ending() if transcript.is_finished else None

    def list_output(self) -> list[int]:
        return self._read_transcript().tokens

    def count_tokens(self) -> TokenCounts:
        if self.journal:
            # A comma follows each token ID. NumPy counts the commas of a long prompt many times faster than bytearray.count.
            is_comma = np.frombuffer(self.journal.prompt_ids, np.uint8) == ord(",")
            return TokenCounts(int(np.count_nonzero(is_comma)), self.journal.output_ids.count(b","))
        transcript = self._read_transcript()
        return TokenCounts(len(transcript.prompt), len(transcript.tokens))

    def _read_transcript(self) -> Transcript:
        if self.journal:
            return Transcript(self.journal, self._body, self._dialect)
        assert self.transcript is not None  # noqa: S101 - resume() replaces the journal with a transcript
        return self.transcript


class _JournalRecorder(Recorder):
    """Records the token IDs of a stream that has not failed over yet."""

    needs_token_ids = True
    reads_events = True

    def __init__(self, journal: Journal) -> None:
        self._journal = journal

    def split_batch(self, events: bytes) -> tuple[bytes, None]:
        return self._journal.take_prompt(events), None

    async def relay(self, events: bytes, find_failure: FindFailure, emit: Emit) -> None:
        await relay_recorded(self._journal, events, find_failure, emit)

    def forward(self, chunk: bytes, is_ordinary: Callable[[bytes], bool], send: Callable[[bytes], bool]) -> bool:
        if self._journal.prompt_ids or b'token_ids":[' in chunk:
            return self._journal.forward(send, chunk)
        return super().forward(chunk, is_ordinary, send)  # The engine sends no token IDs, so there is nothing to record.

    def get_journal(self) -> Journal:
        return self._journal


class _ContinuationRecorder(Recorder):
    """Continues a stream after a failover, and rewrites the new instance's events so that the client sees one response."""

    needs_token_ids = True
    reads_events = True
    rewrites_stream = True

    def __init__(self, transcript: Transcript, dialect: Dialect) -> None:
        self._transcript = transcript
        self._dialect = dialect
        self._continuation: Continuation | None = None

    @property
    def has_stopped(self) -> bool:
        return self._continuation is not None and self._continuation.has_stopped

    async def build_body(self, body: Mapping[str, Any], detokenize: Detokenize) -> Mapping[str, Any]:
        if self._continuation:
            return body
        fields = {name: body[name] for name in ("model", "skip_special_tokens") if name in body}
        self._continuation = Continuation(self._transcript, body, self._dialect, partial(detokenize, fields))
        continued_body = await self._continuation.build_body()
        self.prompt_ids = self._continuation.prompt
        return continued_body

    async def relay(self, events: bytes, find_failure: FindFailure, emit: Emit) -> None:
        assert self._continuation is not None  # noqa: S101 - an attempt builds its request body before it has a response
        for event in sse.split_events(events):
            if failure := find_failure(event):
                raise failure
            if output := await self._continuation.splice(event):
                await emit(output)
            if self.has_stopped:
                return

    def forward(self, chunk: bytes, is_ordinary: Callable[[bytes], bool], send: Callable[[bytes], bool]) -> bool:
        return False
