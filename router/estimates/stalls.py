"""Predicts the harm that a local prefill does to the other requests of a decode instance. Pure.

A response gains ``objective - step`` seconds of slack with each token. It misses its TPOT objective if it ends before that
slack covers its stalls. So a stall endangers young responses, which may turn out to be short, and hardly ever old ones.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvferry.router.estimates.fits import Samples


@dataclass(slots=True, eq=False)
class Stream:
    """One response on a decode instance.

    Attributes:
        start: When its first token was generated, or is expected.
        is_awaited: The first token will be reported, and has not been yet.
        stalled: Seconds of local prefill that it has waited for since then, or will wait for.
    """

    start: float
    is_awaited: bool
    stalled: float = 0.0

    def predict_start(self, now: float) -> float:
        """Return the time of its first token. The longer that is overdue, the longer the wait is likely to go on."""
        return now + (now - self.start) / 2 if self.is_awaited and self.start < now else self.start


class Streams(dict[Stream, None]):
    """The responses that one instance generates, or will generate after their prefill, in the order of dispatch."""

    def add_stall(self, start: float, seconds: float, now: float) -> None:
        for stream in self:
            if (first := stream.predict_start(now)) <= start:
                stream.stalled += seconds
            elif first < start + seconds:
                stream.start = start + seconds

    def predict_misses(
        self, lengths: Samples, start: float, seconds: float, *, step: float, slack: float, limit: float, now: float
    ) -> float:
        """Return the expected number of responses that miss the objective because of a stall, or any number above ``limit``.

        ``slack`` is the time by which a ``step`` is within the objective. It must be positive.
        """
        misses = 0.0
        for stream in reversed(self):
            if (first := stream.predict_start(now)) > start:  # It queues behind the prefill, which only delays its first token.
                continue
            num_before = (start - first - stream.stalled) / step
            num_needed = (stream.stalled + seconds) / slack
            if num_before < num_needed:
                num_done = max(0.0, num_before - (start - now) / step)
                misses += predict_end(lengths, num_done, max(num_before, stream.stalled / slack), num_needed)
                if misses > limit:
                    break
        return misses


def predict_end(lengths: Samples, num_done: float, low: float, high: float) -> float:
    """Return the probability that a response which has run ``num_done`` steps ends between steps ``low`` and ``high``.

    One imaginary sample of any length up to ``high`` keeps the result pessimistic while there are few real ones.
    """
    if high <= low:
        return 0.0
    return (lengths.count_above(low) - lengths.count_above(high) + 1 - low / high) / (lengths.count_above(num_done) + 1)
