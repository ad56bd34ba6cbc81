"""Ranks the paths from each prefill host by the speed at which they have carried KV. Pure (no I/O).

The test pattern is one block, and would measure only latency. So real loads are timed, and now and then the start of one is sent
over a path other than the best, as a *trial*. A path with a high rate may also have a high latency, so each size class has its
own ranking.

A trial is sized to lose a few times its path's latency, however long the prompt. The trials of a slow path thus stay small, and
those of a fast one grow until they show its rate. Results are shared: until a source or size class has measured a path, it
borrows another's result, which may be that of another rank of the sidecar.

Trials have no time budget, because postponing them keeps whole loads on a slow path.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import deque
from collections.abc import Collection, Hashable, Mapping
from hashlib import blake2b
from typing import NamedTuple

from kvferry.types import DevicePath

DEFAULT_ORDER = (DevicePath.RDMA, DevicePath.NIXL, DevicePath.STAGED)

# The lower bounds of the classes, in bytes per rank. Smaller loads take about a millisecond on any path, and are not timed.
_SIZE_CLASSES = (16 << 20, 64 << 20, 256 << 20)
_MIN_TRIAL_BYTES = 2 << 20
_MAX_TRIALS_PER_LOAD = 12
_MIN_TIMED_SHARE = 1 / 2
# A path takes the lead by being this much faster than the leader in this many loads in a row.
_MIN_SPEEDUP = 1.25
_NUM_WINS = 5
_NUM_SAMPLES = 12
# The time that a trial may lose, in multiples of its path's shortest transfer.
_TRIAL_LATENCIES = 4
# The share of the time of all loads that the routine trials of one path may lose.
_ROUTINE_SHARE = 0.002
_MIN_TRIAL_PERIOD = 16
_MAX_TRIAL_PERIOD = 4096
# The share of one load's time that a trial may lose in order to check a doubtful result.
_DOUBT_SHARE = 1 / 16
# A doubtful result is also checked if the path's latency is within this factor of the best path's.
_SIMILAR_LATENCY = 3
# If its bytes explain less of a transfer's time than this, the transfer was too short to show a rate.
_MIN_BYTE_SHARE = 1 / 2
_MAX_SOURCES = 1024


def is_timed(num_bytes: int) -> bool:
    return num_bytes >= _SIZE_CLASSES[0]


def is_representative(num_bytes: int, load_bytes: int) -> bool:
    """Return whether trials have left enough of a load to time. Latency makes a path seem slow with a short remainder."""
    return num_bytes >= _MIN_TIMED_SHARE * load_bytes


class Trial(NamedTuple):
    """The decision to send the next ``num_bytes`` of a load over ``path``."""

    path: DevicePath
    num_bytes: int


class _Elsewhere(NamedTuple):
    """Stands for ``source`` as other ranks have measured it."""

    source: Hashable


class _Samples:
    """The latest rates of one path, in bytes per second.

    Attributes:
        latency: The seconds of its shortest transfer, which is an upper bound of its true latency.
        is_partial: Whether the latest rate is that of a part of a load.
        is_rising: Whether the latest trial was much faster than expected, so that a larger one may be faster still.
        is_doubtful: Whether the path may be faster than it seems: its latest transfer was very short or its first, which also
            pays for connecting, or it has since taken the lead for another source.
    """

    def __init__(self, borrowed: _Samples | None) -> None:
        self.rates: deque[float] = deque(maxlen=_NUM_SAMPLES)
        self.latency: float = borrowed.latency if borrowed else math.inf
        self.is_rising = False
        self.is_doubtful = False
        self.num_wins = 0
        self._min_bytes: float = borrowed._min_bytes if borrowed else math.inf
        self.is_partial = False

    @property
    def usual_rate(self) -> float:
        """The upper quartile, because other traffic only ever lowers a sample."""
        return sorted(self.rates)[3 * len(self.rates) // 4]

    @property
    def recent_rate(self) -> float:
        """The better of the last two samples."""
        return max(list(self.rates)[-2:])

    @property
    def trial_seconds(self) -> float:
        return _TRIAL_LATENCIES * self.latency

    def add(self, num_bytes: int, rate: float, load_bytes: int) -> None:
        """Record a transfer of ``num_bytes``, as the rate that the path would have reached with all of its load."""
        seconds = num_bytes / rate
        # The rest of the load would not have paid the latency again. Comparing with the smallest transfer shows how much that is.
        byte_share = 1.0
        if num_bytes >= 2 * self._min_bytes:
            byte_share = min(1.0, (seconds - self.latency) * rate / (num_bytes - self._min_bytes))
        self.is_doubtful = byte_share < _MIN_BYTE_SHARE or self.latency == math.inf
        rest_seconds = max(byte_share, _MIN_BYTE_SHARE) * (load_bytes - num_bytes) / rate
        load_rate = load_bytes / (seconds + rest_seconds)
        if self.is_partial and load_rate > self.rates[-1]:
            self.rates.pop()
        self.rates.append(load_rate)
        self.is_partial = num_bytes < load_bytes
        if num_bytes <= self._min_bytes:  # The latency may have risen.
            self._min_bytes = num_bytes
            self.latency = math.inf
        self.latency = min(self.latency, seconds)


class _Ranking:
    """What one source has measured in one class of sizes. The *leader* is the first path of ``order`` that works and is timed."""

    def __init__(self) -> None:
        self.order = list(DEFAULT_ORDER)
        self.samples: dict[DevicePath, _Samples] = {}
        self._leader: DevicePath | None = None
        self._rate_to_beat = math.inf

    def find_best(self, known: Mapping[DevicePath, _Samples]) -> tuple[DevicePath, float]:
        """Return the path that should carry a load, and its rate. That is the leader, unless a rival was just much faster."""
        leader, *rivals = (path for path in self.order if path in known)
        self._leader = leader
        self._rate_to_beat = _MIN_SPEEDUP * known[leader].usual_rate
        rival = max(rivals, key=lambda path: known[path].recent_rate, default=None)
        if rival is not None and known[rival].recent_rate > self._rate_to_beat:
            return rival, known[rival].recent_rate
        return leader, known[leader].usual_rate

    def count_win(self, path: DevicePath, rate: float) -> bool:
        """Compare a load's rate with the leader's, and return whether its path has taken the lead."""
        samples = self.samples[path]
        if self._leader is None or path is self._leader or rate <= self._rate_to_beat:
            samples.num_wins = 0
            return False
        samples.num_wins += 1
        if samples.num_wins < _NUM_WINS:
            return False
        while len(samples.rates) > _NUM_WINS:  # The others are from when it was slower.
            samples.rates.popleft()
        for each in self.samples.values():
            each.num_wins = 0
        self.order.remove(path)
        self.order.insert(self.order.index(self._leader), path)
        self._leader = path
        self._rate_to_beat = _MIN_SPEEDUP * samples.usual_rate
        return True


class PathSpeeds:
    """One decode rank's rankings.

    A ``source`` identifies the sidecars from which a load comes, and ``load_bytes`` is the size of that whole load.
    """

    def __init__(self) -> None:
        self._rankings: dict[Hashable, dict[int, _Ranking]] = {}
        # By path and size class, the samples of the source that has measured it last.
        self._shared: dict[DevicePath, dict[int, _Samples]] = {path: {} for path in DEFAULT_ORDER}
        self._peak_rates = dict.fromkeys(DEFAULT_ORDER, 0.0)  # Of any source and size.

    def choose_order(self, source: Hashable, load_bytes: int, usable: Collection[DevicePath]) -> tuple[DevicePath, ...]:
        """Return all paths in the order in which a load should try them."""
        ranking = self._get_ranking(source, load_bytes)
        known = self._find_samples(source, load_bytes, usable)
        if not known:
            return tuple(ranking.order)
        best, _ = ranking.find_best(known)
        by_speed = iter(sorted(known, key=lambda path: (path is not best, -known[path].recent_rate)))
        # The other paths keep their places, so that a load that is staged for lack of them says so.
        return tuple(next(by_speed) if path in known else path for path in ranking.order)

    def choose_trial(
        self, source: Hashable, load_bytes: int, usable: Collection[DevicePath], name: str, tried: Collection[DevicePath]
    ) -> Trial | None:
        """Return a load's next trial after those of the paths ``tried``. ``name`` is the same on all ranks of its request."""
        if len(usable) < 2 or len(tried) >= _MAX_TRIALS_PER_LOAD or not is_timed(load_bytes):
            return None
        ranking = self._get_ranking(source, load_bytes)
        known = self._find_samples(source, load_bytes, usable)
        for path in DEFAULT_ORDER:
            if path in usable and path not in known:
                return Trial(path, _MIN_TRIAL_BYTES)
        best, best_rate = ranking.find_best(known)
        load_seconds = load_bytes / best_rate
        for path in sorted(known, key=lambda path: -known[path].recent_rate):
            samples = known[path]
            lost_share = samples.trial_seconds / load_seconds
            is_cheap = lost_share <= _DOUBT_SHARE
            is_borrowed = path not in ranking.samples
            is_new = not self._list_samples(source, path)
            is_close = 2 * samples.recent_rate >= best_rate
            # A close rival loses little more than its latency, and without a trial no load would show that it is faster here.
            is_cheap_rival = path is not best and samples.latency <= _DOUBT_SHARE * load_seconds
            is_unreported = not self._list_samples(_Elsewhere(source), path)
            if is_new and is_close and (is_cheap or (is_cheap_rival and is_unreported)):
                # This source may differ from the others, as by its NVLink domain. The path may thus be far slower, so risk less.
                return Trial(path, max(_MIN_TRIAL_BYTES, _size_trial(samples, math.inf, load_bytes) // 2))
            if path is best:
                is_due = samples.is_doubtful and samples.is_partial and is_cheap
            else:
                is_plausible = samples.latency <= min(_SIMILAR_LATENCY * known[best].latency, load_seconds / 2)
                is_due = (
                    (samples.is_rising and (is_close or samples.is_doubtful))
                    or (samples.is_doubtful and (is_cheap or is_plausible))
                    or (is_borrowed and is_plausible and self._peak_rates[path] > self._peak_rates[best])
                    or (path not in tried and _is_drawn(name, path, lost_share / _ROUTINE_SHARE))
                )
            if is_due:
                # Rough rates can be alike by accident, so with those all of a trial's time counts as lost.
                is_comparable = not (is_borrowed or known[best].is_partial)
                return Trial(path, _size_trial(samples, best_rate if is_comparable else math.inf, load_bytes))
        return None

    def add(self, source: Hashable, load_bytes: int, path: DevicePath, rate: float) -> bool:
        """Record a load's bytes per second, and return whether its path has taken the lead."""
        self.add_trial(source, load_bytes, Trial(path, load_bytes), rate)
        if not self._get_ranking(source, load_bytes).count_win(path, rate):
            return False
        for by_size in self._rankings.values():
            for ranking in by_size.values():
                if path in ranking.samples:
                    ranking.samples[path].is_doubtful = True
        return True

    def forget(self, source: Hashable) -> None:
        self._rankings.pop(source, None)
        self._rankings.pop(_Elsewhere(source), None)

    def borrow(self, source: Hashable, load_bytes: int, sent: Trial, rate: float) -> None:
        """Record another rank's transfer. It counts only until this rank has timed the path, because their links may differ."""
        self.add_trial(_Elsewhere(source), load_bytes, sent, rate)

    def add_trial(self, source: Hashable, load_bytes: int, sent: Trial, rate: float) -> None:
        """Record the bytes per second at which a path has carried a part of a load."""
        path = sent.path
        previous = self._find_samples(source, load_bytes, [path]).get(path)
        expected_rate = previous.recent_rate if previous else math.inf
        samples = self._get_ranking(source, load_bytes).samples.setdefault(path, _Samples(previous))
        samples.add(sent.num_bytes, rate, load_bytes)
        samples.is_rising = samples.is_partial and samples.rates[-1] > _MIN_SPEEDUP * expected_rate
        if previous is not None and not (samples.is_rising or samples.is_doubtful):
            previous.is_doubtful = False
        self._shared[path][bisect_right(_SIZE_CLASSES, load_bytes)] = samples
        self._peak_rates[path] = max(self._peak_rates[path], samples.rates[-1])

    def _get_ranking(self, source: Hashable, load_bytes: int) -> _Ranking:
        by_size = self._rankings.pop(source, {})
        self._rankings[source] = by_size
        if len(self._rankings) > _MAX_SOURCES:
            del self._rankings[next(iter(self._rankings))]
        return by_size.setdefault(bisect_right(_SIZE_CLASSES, load_bytes), _Ranking())

    def _find_samples(self, source: Hashable, load_bytes: int, paths: Collection[DevicePath]) -> dict[DevicePath, _Samples]:
        """Return each path's samples from the nearest size class, and else from another rank or source."""
        size = bisect_right(_SIZE_CLASSES, load_bytes)
        found = {}
        for path in paths:
            by_size = self._list_samples(source, path) or self._list_samples(_Elsewhere(source), path) or self._shared[path]
            if by_size:
                found[path] = by_size[min(by_size, key=lambda each: abs(each - size))]
        return found

    def _list_samples(self, source: Hashable, path: DevicePath) -> dict[int, _Samples]:
        rankings = self._rankings.get(source, {})
        return {size: ranking.samples[path] for size, ranking in rankings.items() if path in ranking.samples}


def _size_trial(samples: _Samples, best_rate: float, load_bytes: int) -> int:
    """Return how many bytes a path can carry before it has lost a trial's time against the best path."""
    lost_per_byte = 1 / samples.recent_rate - 1 / best_rate
    if lost_per_byte * load_bytes <= samples.trial_seconds:
        return load_bytes
    return max(_MIN_TRIAL_BYTES, int(samples.trial_seconds / lost_per_byte))


def _is_drawn(name: str, path: DevicePath, period: float) -> bool:
    """Return True for one name in ``period``.

    A request waits for its slowest rank. All ranks draw the same number, so that their trials delay the same requests.
    """
    digest = blake2b(f"{path.value} {name}".encode(errors="replace"), digest_size=4).digest()
    draw = int.from_bytes(digest, "little") / (1 << 32)
    return draw * min(max(period, _MIN_TRIAL_PERIOD), _MAX_TRIAL_PERIOD) < 1
