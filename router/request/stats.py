"""What the engines have reported about a request, for its response, the access log, the metrics and the dashboard."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from kvferry.handoff import HandoffReport
from kvferry.router.fleet.ids import MAX_ID_CHARS
from kvferry.router.misses.causes import Miss


@dataclass(slots=True)
class RequestStats:
    """The record that a backend fills in as it reads a request's responses. The request's course does not depend on it.

    Attributes:
        report: The report of the latest attempt's hand-off.
        response_id: The response ID that the client sees, unless it is too long to keep.
        weights: The names of the weights behind the response, oldest first. It is empty if they are unknown.
    """

    prompt_tokens: int = 0
    completion_tokens: int = 0
    cached_tokens: int | None = None
    report: HandoffReport | None = None
    misses: Sequence[Miss] = ()
    response_id: str = ""
    weights: Sequence[str] = ()

    def note_response_id(self, response_id: str) -> None:
        if len(response_id) <= MAX_ID_CHARS and response_id.isprintable():
            self.response_id = response_id

    def discard_attempt(self, *, keeps_output: bool) -> None:
        """Forget what a failed attempt has reported. Its token counts stay if the next attempt continues its output."""
        self.report = None
        if not keeps_output:
            self.cached_tokens = None
            self.completion_tokens = 0
