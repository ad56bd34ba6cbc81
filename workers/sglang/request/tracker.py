"""Tracks which weights and adapter compute a request, for the reports that a scheduler sends with its tokens. Pure (no I/O)."""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from kvferry.common.protocol.trails import UNKNOWN_VERSION, Computation, Difference
from kvferry.workers.resume.computation import find_model_difference

TRAIL_KEY = "kvferry_computation"
"""The key in SGLang's ``custom_params`` that marks a request as able to resume on another instance.

Its value is null at first. For a resumed request, it is the JSON of the weights, adapter, prompt and settings (``Computation``)
that produced the output so far.

The scheduler also uses this key in the output's ``customized_info``, to report its own weights and adapter.
"""


class ComputationReport(Struct, frozen=True):
    """An SGLang scheduler's report of the weights, LoRA adapter and token limit with which it runs a request.

    The scheduler may refuse to resume a request that started on another instance, for example because the two instances do not
    match. ``difference`` then has the reason.
    """

    weights: str = ""
    adapter: str = ""
    max_tokens: int = 0
    has_stale_kv: bool = False
    difference: str = ""
    versions: tuple[str, ...] = ()


class ComputationTracker:
    """Tracks which model weights compute one request, so that it resumes only on an instance with the same ones.

    Weights are identified by a checkpoint's hash, a space and their version, or by an empty string if that is unknown.

    Attributes:
        report: The weights, LoRA adapter and token limit that applied to the request's latest token.
        num_earlier_tokens: The number of output tokens that previous instances generated.
        is_stream: Whether the client asked for a streamed response.
    """

    def __init__(self, earlier: Computation | None, adapter: str, max_tokens: int, *, is_stream: bool) -> None:
        self.report = ComputationReport(adapter=adapter, max_tokens=max_tokens)
        self.num_earlier_tokens = 0
        self.is_stream = is_stream
        self._earlier = earlier
        self._sent: ComputationReport | None = None
        # The identifier of the model weights that computed the request's KV, or None if that KV mixes several weight versions.
        self._kv_weights: str | None = None
        self._has_stepped = False

    def check_arrival(self, weights: str, *, is_prefill: bool) -> bool:
        """Return False if a resumed request needs other weights, another LoRA adapter or a higher token limit than here.

        This is checked before the request is queued, so that a refusal saves the transfer of its KV.
        """
        if self._earlier is not None:
            self.refuse(find_model_difference(self._earlier, weights, self.report.adapter))
            if not is_prefill and self.report.max_tokens < self._earlier.max_tokens:
                self.refuse(Difference.CONTEXT_LENGTH)
        return not self.report.difference

    def refuse(self, difference: str | None) -> None:
        if difference and not self.report.difference:
            self.report = replace(self.report, difference=str(difference))

    def note_kv(self, weights: str, *, is_moved: bool) -> None:
        """Record that the request's KV has arrived from another instance, which computed it with the model ``weights``.

        If the request has not run here yet, its first token is attributed to those weights too. ``is_moved`` means that the KV
        comes from the request's previous decode instance, and not from a prefill instance.
        """
        was_stale = is_moved and self._earlier is not None and self._earlier.has_stale_kv
        self._kv_weights = None if was_stale else weights
        if not self._has_stepped:
            self.report = replace(self.report, weights=weights)
        self._note_version(weights)

    def is_changed_by(self, weights: str) -> bool:
        """Return whether ``weights`` differ from those of the request's previous step."""
        return self._has_stepped and weights != self.report.weights

    def check_step(self, weights: str) -> bool:
        """Record which model weights will compute the request's next step, and return whether the request may continue.

        A resumed request may not if its first step here would use other weights or another adapter than its earlier output did.
        """
        if self._earlier is not None and not self._has_stepped:
            self.refuse(find_model_difference(self._earlier, weights, self.report.adapter))
        if not self._has_stepped or weights != self.report.weights:
            self._note_version(weights)
        self._has_stepped = True
        if weights != self._kv_weights:
            self._kv_weights = None
        has_stale_kv = self._kv_weights is None
        if weights != self.report.weights or has_stale_kv != self.report.has_stale_kv:
            self.report = replace(self.report, weights=weights, has_stale_kv=has_stale_kv)
        return not self.report.difference

    def take_report(self) -> ComputationReport | None:
        """Return the report of the request's weights and adapter, if it has changed since it was last sent."""
        if self.report is self._sent:
            return None
        self._sent = self.report
        return self.report

    def _note_version(self, weights: str) -> None:
        version = weights.partition(" ")[2] or UNKNOWN_VERSION
        if version not in self.report.versions:
            self.report = replace(self.report, versions=(*self.report.versions, version))


def get_tracker(request: object) -> ComputationTracker | None:
    """Return the tracker of one of SGLang's ``Req`` objects, or None if the request is not resumable."""
    return getattr(request, "kvferry_tracker", None)
