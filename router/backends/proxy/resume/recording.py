"""Implements the recording interface for engines with kvferry's plug-in, which resume a request from its trail of records."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from kvferry.common.protocol.trails import ACTION_HEADER, Action, Offer, Withheld
from kvferry.router.backends.proxy.recording import Emit, FindFailure, Recorder, Recording, TokenCounts, relay_recorded
from kvferry.router.backends.proxy.resume.trail import Trail, split_withheld


class TrailRecording(Recording):
    """Keeps the records that the engine's plug-in appends to a request's events. All attempts extend the same trail."""

    defers_folding = True
    trail: Trail

    def __init__(self, trail: Trail) -> None:
        super().__init__()
        self.trail = trail

    @property
    def is_resumed(self) -> bool:
        return self.trail.is_resumed

    def create_recorder(self) -> Recorder:
        return _TrailRecorder(self.trail)

    def find_obstacle(self) -> str | None:
        if self.trail.obstacle:
            return self.trail.obstacle
        return None if self.trail.is_started else "the engine did not record the stream"

    def resume(self) -> None:
        self.trail.is_resumed = True

    def has_finished_sequence(self) -> bool:
        return self.trail.read_last().has_finished

    def list_output(self) -> list[int]:
        return self.trail.list_tokens()

    def count_tokens(self) -> TokenCounts:
        last = self.trail.read_last()
        return TokenCounts(last.num_prompt_tokens, last.num_output_tokens)


class _TrailRecorder(Recorder):
    reads_events = True
    trail: Trail

    def __init__(self, trail: Trail) -> None:
        self.trail = trail

    def get_fields(self) -> dict[str, str]:
        return self.trail.get_fields()

    def get_headers(self, action: Action | None, offer: Offer | None, *, is_move: bool) -> dict[str, str]:
        return self.trail.get_headers(action, offer, is_move=is_move)

    def is_ignored(self, response_headers: Mapping[str, str]) -> bool:
        return ACTION_HEADER not in response_headers

    def split_batch(self, events: bytes) -> tuple[bytes, Withheld | None]:
        return split_withheld(events)

    def note_engine_ending(self) -> None:
        self.trail.obstacle = "the engine has ended the stream"

    async def relay(self, events: bytes, find_failure: FindFailure, emit: Emit) -> None:
        await relay_recorded(self.trail, events, find_failure, emit)

    def forward(self, chunk: bytes, is_ordinary: Callable[[bytes], bool], send: Callable[[bytes], bool]) -> bool:
        return is_ordinary(chunk) and self.trail.forward(send, chunk)
