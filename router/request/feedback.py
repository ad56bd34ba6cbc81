"""Reports the progress of a running request, such as its first token and its KV transfer, to the scheduler."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from dataclasses import replace

from kvferry.handoff import HandoffReport
from kvferry.router.request import steps
from kvferry.router.request.remainder import deduct_output
from kvferry.router.scheduling.policy import Demand, Flight, Progress

# These patterns find token counts in a response without parsing its JSON. Generated text cannot match them, because quotes inside
# JSON strings are escaped.
_PROMPT_TOKENS = re.compile(rb'"(?:prompt|input)_tokens": ?(\d{1,9})')
_CACHED_TOKENS = re.compile(rb'"(?:cached|remote_prefill_cached|cache_read_input)_tokens": ?(\d{1,9})')
# The Messages API leaves cached tokens out of its input tokens, so these counts are added to get the prompt's length.
_CACHE_INPUT_TOKENS = re.compile(rb'"cache_(?:read|creation)_input_tokens": ?(\d{1,9})')
_OUTPUT_TOKENS = re.compile(rb'"(?:completion|output)_tokens": ?(\d{1,9})')
_UNFINISHED = re.compile(rb'"finish_reason": ?null')
_NATIVE_USAGE = b'"meta_info"'


class Feedback:
    """Reports one attempt's progress to ``flight``, the scheduler's record of it.

    For a request that bypasses the scheduler, such as a health probe, ``flight`` is None and nothing is reported.

    Attributes:
        num_outputs: Output tokens so far. Each event of a stream counts as one, until the engine reports its usage.
        is_holding_output: The router is holding back the decode instance's output, so a pause is not that instance's fault.
        report: The report of the attempt's hand-off, once it has arrived.
    """

    def __init__(self, flight: Flight | None, now: Callable[[], float], on_prefilled: Callable[[], None] = lambda: None) -> None:
        self.flight = flight
        self.num_outputs = 0
        self.is_holding_output = False
        self.report: HandoffReport | None = None
        self._now = now
        self._on_prefilled = on_prefilled
        self._has_token = False
        self._num_reported = 0  # The output tokens according to the engine.
        self._num_earlier = 0  # Those of earlier attempts.
        self._count_recorded: Callable[[], int] | None = None

    @property
    def may_fetch(self) -> bool:
        return self.flight is None or self.flight.fetch

    def follow(self, count_recorded: Callable[[], int], *, is_resumed: bool) -> None:
        """Count output by the request's recording, which has the tokens of all samples and attempts even without a usage."""
        if self.flight:
            self._count_recorded = count_recorded
            self._num_earlier = count_recorded() if is_resumed else 0

    def describe_rest(self, demand: Demand) -> Demand:
        """Return the request's ``demand`` with the bounds of the output that this attempt has not generated yet."""
        if self.flight is None:
            return demand
        rest = deduct_output(self.flight.demand, self._read_recording() - self._num_earlier)
        return replace(demand, max_output_tokens=rest.max_output_tokens, min_output_tokens=rest.min_output_tokens)

    def find_part(self, name: str) -> steps.Part | None:
        """Return the step of the attempt, such as prefill or decode, that still needs the instance ``name``, if any."""
        if (flight := self.flight) is None or Progress.FINISHED in flight.times:
            return None
        if flight.holds_prefill and name == flight.pair.prefill.name:
            return steps.Part.PREFILL
        return steps.Part.DECODE if name == flight.pair.decode.name and not self.is_holding_output else None

    def note_event(self, event: steps.RequestEvent, output: object) -> None:
        if (flight := self.flight) is None:
            return
        match event:
            case steps.Decoded():
                if not self._has_token and event.has_token and flight.demand.streams:
                    flight.demand.release_hashes()
                    self._has_token = True
                    flight.first_token(self._now())
                    if flight.pair.is_aggregated:
                        self._on_prefilled()
                if isinstance(output, bytes):
                    self._count_output(output, flight.demand.num_samples)
            case steps.Closed(steps.Part.PREFILL) | steps.Failed(steps.Part.PREFILL):
                flight.release_prefill(self._now())
            case _:
                pass

    def note_prefill(self, response: bytes) -> bytes:
        """Report the token counts in a prefill response's body to the scheduler, and return the body unchanged."""
        if self.flight:
            num_tokens = _find_count(_PROMPT_TOKENS, response) or 0
            num_tokens += sum(map(int, _CACHE_INPUT_TOKENS.findall(response)))
            self.flight.prefill_done(self._now(), num_tokens, _find_count(_CACHED_TOKENS, response))
            self._on_prefilled()
        return response

    def expect_report(self, report: asyncio.Future[HandoffReport | None] | None) -> None:
        if report:
            report.add_done_callback(lambda done: None if done.cancelled() else self._note_report(done.result()))

    def finish(self, *, is_complete: bool) -> None:
        if self.flight:
            self.flight.finish(self._now(), self._count_tokens(self.flight) if is_complete else 0)
        self._count_recorded = None  # This object outlives the request, and must not keep its body.

    def _count_output(self, output: bytes, num_samples: int) -> None:
        if num_samples > 1 and _NATIVE_USAGE in output:
            num_tokens: int | None = self._num_reported + _sum_finished(output)
        else:
            num_tokens = _find_count(_OUTPUT_TOKENS, output)
        self._num_reported = num_tokens or self._num_reported
        self.num_outputs = num_tokens or self.num_outputs + output.count(b"data: {")

    def _count_tokens(self, flight: Flight) -> int:
        """Return the output tokens of all samples. Events are the last resort, because speculation puts several in each."""
        return self._num_reported or self._read_recording() or round(self.num_outputs * flight.tokens_per_event)

    def _read_recording(self) -> int:
        return self._count_recorded() if self._count_recorded else 0

    def _note_report(self, report: HandoffReport | None) -> None:
        self.report = report or self.report
        if self.flight and report:
            # Give the scheduler the longer of two measures of the KV transfer's time, because each can be too short.
            # transfer_seconds omits waits for a bandwidth limit. tail_seconds includes those, but counts only from the end of the
            # prefill to the end of the transfer.
            seconds = max(report.transfer_seconds, report.tail_seconds)
            self.flight.transfer_done(
                self._now(), report.tokens, report.bytes, seconds, report.tail_seconds, report.queue_seconds
            )


def _sum_finished(output: bytes) -> int:
    """Return the tokens of the sequences that end in ``output``. SGLang's ``/generate`` counts each prompt of a batch alone."""
    _, *results = output.split(_NATIVE_USAGE)
    return sum(_find_count(_OUTPUT_TOKENS, each) or 0 for each in results if not _UNFINISHED.search(each))


def _find_count(pattern: re.Pattern[bytes], body: bytes) -> int | None:
    """Return the token count from the last match of ``pattern`` in a response body, or None.

    The search tries the ``usage`` field first, to avoid scanning the generated text.
    """
    start = body.rfind(b'"usage"')
    found = (start > 0 and pattern.findall(body, start)) or pattern.findall(body)
    return int(found[-1]) if found else None
