"""A TCP link that fits its streams and slices to the network, as :mod:`.stream_search` decides.

Streams beyond the initial ones are *extra*. No transfer waits for one, and a failure to open one harms nothing. One that the link
stops using is *parked* for a while before it closes, because the next sample may call for it again.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable

from kvferry.clock import Clock
from kvferry.common.logs import shown
from kvferry.errors import KvferryError
from kvferry.transfer import native
from kvferry.transfer.transport import Batch, Completion
from kvferry.transfer.transports.reconnecting_link import ReconnectingLink
from kvferry.transfer.transports.stream_budget import BUDGET
from kvferry.transfer.transports.stream_search import MIN_SAMPLE_SECONDS, RateSampler, Sample, StreamSearch
from kvferry.types import NodeAddress, Path

log = logging.getLogger(__name__)

# A stream queues up to three slices, which a new hand-off waits for.
# Below a few milliseconds, a socket runs dry whenever its thread waits for a CPU.
_SLICE_SECONDS = 0.003
# Slow streams need small slices, or the few parts in flight do not divide evenly among them, and some stand idle.
_MIN_SLICE_BYTES = 16 << 10
_INITIAL_SLICE_BYTES = 128 << 10
_MAX_SLICE_BYTES = 1 << 20
# A stream's unacknowledged bytes cover these round trips and this time in queues. More would overflow a rate limiter's queue, and
# TCP takes 200 ms to resend the last packet of a write.
_WINDOW_ROUND_TRIPS = 3
_QUEUE_SECONDS = 0.015
_MIN_WINDOW_BYTES = 2 * _MIN_SLICE_BYTES
# With this much outstanding, the link is measured on a timer, because a completion may be far away.
_BUSY_BYTES = 1 << 20
_MIN_TICK_SECONDS = MIN_SAMPLE_SECONDS / 4
_MAX_TICK_SECONDS = 0.25
_PARKED_SECONDS = 2.0
_IDLE_SECONDS = 60.0
_DIAL_SECONDS = 1.0
_DIAL_PAUSE_SECONDS = 2.0


class TunedLink(ReconnectingLink):
    """Behaves like its base class until :meth:`start_tuning`.

    ``join_extra(position, seconds)`` connects an extra stream. ``position`` selects its source address, round-robin.
    """

    def __init__(
        self,
        link: native.Link,
        target: NodeAddress,
        join: Callable[[int, float], None],
        join_extra: Callable[[int, float], None],
        clock: Clock,
    ) -> None:
        super().__init__(link, target, Path.TCP, join, clock)
        self._round_trip = 0.0
        self._connect_extra = join_extra
        self._controls = native.TcpControls(link)
        self._tuning_lock = threading.Lock()
        self._sampler = RateSampler()
        self._search: StreamSearch | None = None
        self._was_busy = False  # At any time since the last measurement.
        self._max_streams = 0
        self._num_wanted = 0
        self._num_failed_dials = 0
        self._dial_at = -math.inf
        self._tick_at = -math.inf
        self._sampled_at = clock.now()
        self._all_used_at = clock.now()

    def start_tuning(self, max_streams: int) -> None:
        """Let the connected link use up to ``max_streams``."""
        self._max_streams = max_streams
        self._num_wanted = self._target_streams
        self._search = StreamSearch(self._target_streams)
        self._controls.use_streams(self._num_wanted)
        self._controls.set_slice_bytes(_INITIAL_SLICE_BYTES)

    @property
    def max_poll_interval(self) -> float:
        if self._search is None or not self._is_busy():
            return super().max_poll_interval
        until_tick = max(0.0, self._tick_at - self._clock.now())
        return min(super().max_poll_interval, until_tick)

    def lacks_one(self) -> bool:
        return super().lacks_one() or (self.left() < self._num_wanted and self._clock.now() >= self._dial_at)

    def submit(self, *batches: Batch) -> int:
        if self._search is None or self._is_busy():
            return super().submit(*batches)
        num_accepted = super().submit(*batches)
        if self._is_busy():
            self._was_busy = True
            self.wake()  # The poller must now tick.
        return num_accepted

    def poll(self, seconds: float) -> list[Completion]:
        done = super().poll(seconds)
        if self._search is not None:
            self._tune(self._search)
        return done

    def end(self) -> None:
        super().end()
        with self._tuning_lock:
            BUDGET.release(self)

    def _is_busy(self) -> bool:
        return self._controls.outstanding_bytes >= _BUSY_BYTES

    def _tune(self, search: StreamSearch) -> None:
        now = self._clock.now()
        with self._tuning_lock:
            if self._stopped.is_set():
                return
            BUDGET.mark(self, is_busy=self._is_busy())
            if now < self._tick_at:
                return
            num_wanted = self._num_wanted
            sample = self._measure(now)
            if search.check_expiry(time.time()) or now - self._sampled_at > _IDLE_SECONDS:
                self._sampled_at = now
                self._sampler = RateSampler()
                self._search = StreamSearch(self._target_streams)
                num_wanted = self._target_streams
            elif sample:
                self._sampled_at = now
                self._controls.set_slice_bytes(_choose_slice_bytes(sample.stream_rate))
                num_wanted = search.choose(sample, min(self._max_streams, BUDGET.fair_share))
                growth = max(1.0, num_wanted / sample.num_streams)
                self._controls.set_max_unacked(_choose_window_bytes(search.best_stream_rate, self._round_trip, growth))
            self._resize(num_wanted, now)
        if self.lacks_one():
            self._start_reconnect()

    def _measure(self, now: float) -> Sample | None:
        acked_bytes, busy_seconds, self._round_trip = self._controls.measure()
        was_busy = self._was_busy
        self._was_busy = self._is_busy()
        if not was_busy:  # Small writes show the latency, and larger ones would then look like a gain from more streams.
            self._sampler.skip(acked_bytes, busy_seconds)
        num_used = 0 if self.lacks_one() else min(self.left(), self._num_wanted)
        sample = self._sampler.update(num_used, acked_bytes, busy_seconds, self._round_trip)
        # A link whose samples take long is measured less often, so that many links that share a NIC cost little.
        interval = (busy_seconds - self._sampler.started_at) / 2
        self._tick_at = now + max(_MIN_TICK_SECONDS, min(interval, _MAX_TICK_SECONDS))
        return sample

    def _resize(self, num_wanted: int, now: float) -> None:
        num_open = self.left()
        num_extra = BUDGET.hold(self, max(num_wanted, num_open) - self._target_streams)
        num_wanted = min(num_wanted, self._target_streams + num_extra)
        if num_wanted != self._num_wanted:
            log.debug("link changes its number of streams %s", shown(peer=self._target, streams=num_wanted))
            self._num_wanted = num_wanted
            self._controls.use_streams(num_wanted)
        if num_open <= num_wanted:
            self._all_used_at = now
        elif now - self._all_used_at > _PARKED_SECONDS:
            self._controls.close_parked_streams()

    def _redial(self, num_failures: int) -> None:
        if super().lacks_one():
            super()._redial(num_failures)
            return
        if self.lacks_one() and not self._stopped.is_set():
            self._dial_extra()
        if self._continue_redialing():
            self._schedule_dial(0, 0.0)

    def _dial_extra(self) -> None:
        position = self.left() + self._num_failed_dials  # The attempt after a failure uses the next NIC.
        try:
            self._connect_extra(position, _DIAL_SECONDS)
        except (KvferryError, OSError) as error:
            level = logging.DEBUG if self._num_failed_dials else logging.INFO
            log.log(level, "cannot add a stream %s", shown(peer=self._target, streams=self.left(), error=error))
            self._num_failed_dials += 1
            self._dial_at = self._clock.now() + _DIAL_PAUSE_SECONDS
        else:
            self._lost_at = None


def _choose_window_bytes(stream_rate: float, round_trip: float, growth: float) -> int:
    """Return a stream's window. Streams that have just multiplied by ``growth`` may share one queue, so they divide its time."""
    seconds = _WINDOW_ROUND_TRIPS * round_trip + _QUEUE_SECONDS / growth
    return max(_MIN_WINDOW_BYTES, int(stream_rate * seconds))


def _choose_slice_bytes(stream_rate: float) -> int:
    power_of_two = 1 << int(stream_rate * _SLICE_SECONDS).bit_length()
    return max(_MIN_SLICE_BYTES, min(power_of_two, _MAX_SLICE_BYTES))
