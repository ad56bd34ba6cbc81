"""What a scheduler knows about a request's computation, and reports to its API server along with the tokens. Pure."""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from kvferry.common.protocol.trails import Computation, Difference
from kvferry.workers.resume.computation import find_model_difference

TRAIL_KEY = "kvferry_computation"
"""Marks a request that has a trail in ``custom_params``, where its value is the earlier ``Computation`` or null, as JSON.

It is also the key of the reports in SGLang's ``customized_info``.
"""


class ComputationReport(Struct, frozen=True):
    """The scheduler's fields of a ``Computation``. ``difference`` is set if it has refused the request."""

    weights: str = ""
    adapter: str = ""
    max_tokens: int = 0
    has_stale_kv: bool = False
    difference: str = ""


class ComputationTracker:
    """Follows one request that has a trail through a scheduler. Unidentified weights have the empty name.

    Attributes:
        report: Describes the request's latest token.
        num_earlier_tokens: The length of the output with which it has arrived.
        is_stream: Whether its client streams.
    """

    def __init__(self, earlier: Computation | None, adapter: str, max_tokens: int, *, is_stream: bool) -> None:
        self.report = ComputationReport(adapter=adapter, max_tokens=max_tokens)
        self.num_earlier_tokens = 0
        self.is_stream = is_stream
        self._earlier = earlier
        self._sent: ComputationReport | None = None
        self._kv_weights: str | None = None  # None if several versions have computed the KV.
        self._has_stepped = False

    def check_arrival(self, weights: str, *, is_prefill: bool) -> bool:
        """Return whether the request may be queued. Refusing it now saves the transfer of its KV."""
        if self._earlier is not None:
            self.refuse(find_model_difference(self._earlier, weights, self.report.adapter))
            if not is_prefill and self.report.max_tokens < self._earlier.max_tokens:
                self.refuse(Difference.CONTEXT_LENGTH)
        return not self.report.difference

    def refuse(self, difference: str | None) -> None:
        if difference and not self.report.difference:
            self.report = replace(self.report, difference=str(difference))

    def note_kv(self, weights: str, *, is_moved: bool) -> None:
        """Take note of a complete hand-off from an instance with these weights. The first one also brings the first token."""
        was_stale = is_moved and self._earlier is not None and self._earlier.has_stale_kv
        self._kv_weights = None if was_stale else weights
        if not self._has_stepped:
            self.report = replace(self.report, weights=weights)

    def is_changed_by(self, weights: str) -> bool:
        """Return whether a step with these weights differs from the request's previous step."""
        return self._has_stepped and weights != self.report.weights

    def check_step(self, weights: str) -> bool:
        """Take note of a step that is about to start, and return whether the request may have its token."""
        if self._earlier is not None and not self._has_stepped:
            self.refuse(find_model_difference(self._earlier, weights, self.report.adapter))
        self._has_stepped = True
        if weights != self._kv_weights:
            self._kv_weights = None
        has_stale_kv = self._kv_weights is None
        if weights != self.report.weights or has_stale_kv != self.report.has_stale_kv:
            self.report = replace(self.report, weights=weights, has_stale_kv=has_stale_kv)
        return not self.report.difference

    def take_report(self) -> ComputationReport | None:
        """Return the report if the API server does not have it yet."""
        if self.report is self._sent:
            return None
        self._sent = self.report
        return self.report


def get_tracker(request: object) -> ComputationTracker | None:
    """Return the tracker of one of SGLang's ``Req`` objects, if it has a trail."""
    return getattr(request, "kvferry_tracker", None)
