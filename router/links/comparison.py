"""Compares one probe with what its link should deliver, given other traffic and the CPU time that its hosts had. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median_low
from typing import NamedTuple

from kvferry.common.protocol.links import PortLoad, Probe
from kvferry.router.links.busy_ports import BUSY_FRACTION, EndLoad, Transfers, predict_rate
from kvferry.transfer.fabric.diagnosis import Cause, Diagnosis, Signal, classify

MAX_SLOW_RATIO = 0.5

# Noise seldom takes a probe below this fraction of its prediction.
_SEVERE_RATIO = 0.3
# A probe that fails after waiting this much for a CPU says nothing about the link.
_STARVED_FRACTION = 0.3
# Beyond this wait, rates scatter too widely to correct them. A host that is always so busy can still show a collapse.
_OVERLOADED_FRACTION = 0.6
_COLLAPSED_RATIO = 0.2
# Beyond this wait, healthy links collapse too.
_MAX_WAIT_FRACTION = 0.85
# A round trip that takes this many times as long as usual waits in a queue.
_QUEUED_MULTIPLE = 2
# A flapping port runs at full speed between flaps, and TCP between timeouts, so these faults count as fixed ratios at best.
_FLAPPING_RATIO = 0.1
_LOSSY_RATIO = 0.2
# Loss is a fault above these fractions and this multiple of the link's usual one, unless other traffic fills queues.
_TCP_LOSS_FRACTION = 0.03
_RDMA_LOSS_FRACTION = 0.005
_LOSS_MULTIPLE = 3
_MIN_RETRANSMITS = 5
_QUIET_FRACTION = 0.35
_SIGNALS = {signal.value: signal for signal in Signal}
# A NIC also times out and retransmits behind a long queue or a dead port. Only a gap in the sequence proves packet loss.
_TIMEOUTS = (Signal.ACK_TIMEOUTS, Signal.RETRANSMITS, Signal.RETRIES_EXCEEDED)
_GAPS = (Signal.SEQUENCE_ERRORS, Signal.OUT_OF_SEQUENCE)


def diagnose(probe: Probe) -> Diagnosis:
    """Classify a probe's counters, skipping those that only a newer sidecar knows."""
    counts = {_SIGNALS[name]: count for name, count in probe.counters.items() if name in _SIGNALS}
    if _compute_loss(probe) > _TCP_LOSS_FRACTION:  # A probe builds a queue of its own, which must not hide the loss.
        counts.pop(Signal.QUEUED_PACKETS, None)
    if probe.path != "rdma":
        return classify(counts)
    # Port counters also cover other peers and the last seconds, so gaps count only if both ends saw them during the probe.
    is_measured = probe.sender_load and probe.receiver_load and Signal.SENT_PACKETS in counts
    return classify(counts, _TIMEOUTS + _GAPS if is_measured and not _compute_loss(probe) else _TIMEOUTS)


def _compute_loss(probe: Probe) -> float:
    """Return the fraction of packets that were lost. RDMA's counters cover a whole port, so both ends must agree."""
    if probe.sender_load and probe.receiver_load:
        return min(probe.sender_load.loss_fraction, probe.receiver_load.loss_fraction)
    num_lost, num_sent = (probe.counters.get(each.value, 0) for each in (Signal.RETRANSMITS, Signal.SENT_PACKETS))
    return num_lost / num_sent if probe.path == "tcp" and num_sent >= num_lost >= _MIN_RETRANSMITS else 0.0


class Conditions(NamedTuple):
    """What accompanies a probe. The two rates are the other traffic of its ports in its direction."""

    loss: float = 0.0
    latency_seconds: float = 0.0
    cpu_wait_fraction: float = 0.0
    sent_rate: float = 0.0
    received_rate: float = 0.0

    @staticmethod
    def of(probe: Probe) -> Conditions:
        sent_rate = probe.sender_load.sent_bytes_per_second if probe.sender_load else 0.0
        received_rate = probe.receiver_load.received_bytes_per_second if probe.receiver_load else 0.0
        return Conditions(_compute_loss(probe), probe.latency_seconds, probe.cpu_wait_fraction, sent_rate, received_rate)


class Outcome(NamedTuple):
    """The result of :meth:`Comparison.judge`.

    Attributes:
        ratio: The link's rate relative to the prediction, or None if the probe is inconclusive.
        shared_rate: What the link got from a busy port, if the ratio rests on that port's transfers.
        is_severe: An RDMA probe failed, lost packets or was far too slow.
        is_starved: A lack of CPU is what makes it inconclusive.
        is_doubtful: Its hosts were so overloaded that only agreement with other links makes it count.
    """

    ratio: float | None
    shared_rate: float | None = None
    is_severe: bool = False
    is_starved: bool = False
    is_doubtful: bool = False


class Comparison:
    """``expected`` is the link's idle rate, and ``history`` has the conditions of its latest good probes."""

    def __init__(self, probe: Probe, transfers: Transfers, expected: float, history: Sequence[Conditions]) -> None:
        self._probe = probe
        self._transfers = transfers
        self._expected = expected
        self._has_history = bool(history)
        self._usual = Conditions(*map(median_low, zip(*history, strict=True)))
        self._cause = diagnose(probe).cause if probe.counters else None

    def judge(self, threshold: float) -> Outcome:
        """Compare the probe. A ratio below ``threshold`` will count as slow."""
        probe = self._probe
        if probe.path == "shm":  # Shared memory measures the CPU, not a network.
            return Outcome(1.0)
        if self._cause is Cause.FLAPPING:
            return Outcome(_FLAPPING_RATIO, is_severe=probe.path == "rdma" and bool(probe.error))
        if self._expected and (outcome := self._judge_loss()):
            return outcome
        outcome = self._compare(1.0)
        if outcome.ratio is None:
            return outcome
        is_doubtful = probe.cpu_wait_fraction > (_STARVED_FRACTION if probe.error else _OVERLOADED_FRACTION)
        if self._is_starved(outcome.ratio, threshold):
            return Outcome(None, is_starved=True, is_doubtful=is_doubtful)
        # Earlier releases report no load, and notice too few kinds of starvation for one slow probe to weigh much.
        is_reliable = probe.path == "rdma" and bool(probe.receiver_load or probe.error) and not probe.unreachable
        limit = min(threshold, _SEVERE_RATIO * self._compute_relative_cpu())
        return outcome._replace(is_severe=is_reliable and outcome.ratio < limit, is_doubtful=is_doubtful)

    def _judge_loss(self) -> Outcome | None:
        probe = self._probe
        min_loss = _RDMA_LOSS_FRACTION if probe.path == "rdma" else _TCP_LOSS_FRACTION
        if not self._has_history or _compute_loss(probe) <= max(min_loss, _LOSS_MULTIPLE * self._usual.loss):
            return None
        share = probe.bytes_per_second / self._expected
        if probe.path != "rdma":
            is_quiet = probe.cross_bytes_per_second < _QUIET_FRACTION * self._expected
            return Outcome(min(share, _LOSSY_RATIO) if is_quiet else None)
        # An RDMA port's byte counters include its retransmissions, so only the transfers can show that it is full.
        delivered = max(self._transfers.sender[0].delivered, self._transfers.receiver[0].delivered)
        if share >= MAX_SLOW_RATIO or self._cause is Cause.CONGESTION or delivered >= _QUIET_FRACTION * self._expected:
            return None
        return Outcome(min(share, _LOSSY_RATIO), is_severe=True)

    def _compute_relative_cpu(self) -> float:
        """Return the CPU time that the probe had, as a fraction of what the link's good probes had."""
        return min(1.0, (1 - self._probe.cpu_wait_fraction) / max(0.05, 1 - self._usual.cpu_wait_fraction))

    def _is_starved(self, ratio: float, threshold: float) -> bool:
        """Return whether a poor probe might have been good if its hosts had had enough CPU."""
        waited = self._probe.cpu_wait_fraction
        if waited > _MAX_WAIT_FRACTION:
            return ratio < max(threshold, MAX_SLOW_RATIO)
        if self._probe.error:
            return self._compute_relative_cpu() < 1 - _STARVED_FRACTION
        if not waited or ratio >= max(threshold, MAX_SLOW_RATIO):
            return False
        if waited > _OVERLOADED_FRACTION:
            if self._usual.cpu_wait_fraction <= _STARVED_FRACTION:
                return True
            cpu = self._compute_relative_cpu()
            limit = _COLLAPSED_RATIO
        else:
            cpu = 1 - waited
            limit = threshold if ratio < threshold else MAX_SLOW_RATIO
        if ratio >= limit * cpu:
            return True
        # Other traffic takes more of a port that its host slows down.
        corrected = self._compare(cpu).ratio if self._probe.sender_load else ratio
        return corrected is None or corrected >= limit

    def _compare(self, scale: float) -> Outcome:
        """Compare with ports that have ``scale`` times their usual speed."""
        probe = self._probe
        if not self._expected:
            return Outcome(0.0)
        if probe.error and probe.sender_load:
            # Other traffic slows a queue pair down, but stops it only if queues outlast the NIC's retries.
            is_busy = probe.cross_bytes_per_second >= BUSY_FRACTION * self._expected
            is_delivering = self._transfers.own_rate >= _COLLAPSED_RATIO * self._expected
            return Outcome(None if is_busy and is_delivering else 0.0)
        if probe.sender_load and probe.receiver_load:
            return self._compare_with_ports(probe.sender_load, probe.receiver_load, scale)
        share = probe.bytes_per_second / (scale * self._expected)
        cross = probe.cross_bytes_per_second / (scale * self._expected)
        if cross >= BUSY_FRACTION:
            return Outcome(1.0 if share >= MAX_SLOW_RATIO else None)
        return Outcome(share / (1 - cross))

    def _compare_with_ports(self, sender: PortLoad, receiver: PortLoad, scale: float) -> Outcome:
        def describe(load: PortLoad, forward: float, reverse: float, usual: float) -> EndLoad:
            # A port carries more than the baseline if it has always been busy, or if one queue pair cannot fill it.
            capacity = scale * max(self._expected, usual)
            return EndLoad(forward, reverse, capacity, 0.0 if self._cause is Cause.CONGESTION else load.loss_fraction)

        near = describe(sender, sender.sent_bytes_per_second, sender.received_bytes_per_second, self._usual.sent_rate)
        far = describe(receiver, receiver.received_bytes_per_second, receiver.sent_bytes_per_second, self._usual.received_rate)
        idle_rate = scale * self._expected
        are_acks_delayed = self._probe.latency_seconds > _QUEUED_MULTIPLE * self._usual.latency_seconds
        predicted = min(
            predict_rate(near, self._transfers.sender, idle_rate, are_acks_delayed=are_acks_delayed),
            predict_rate(far, self._transfers.receiver, idle_rate, are_acks_delayed=are_acks_delayed),
        )
        if not near.is_busy and not far.is_busy:
            return Outcome(self._probe.bytes_per_second / predicted)
        # On a port that is usually full, the baseline is one queue pair's share. The sum of several would hide a fault.
        is_baseline_shared = max(self._usual.sent_rate, self._usual.received_rate) > self._expected
        own_rate = self._transfers.queue_pair_rate if is_baseline_shared else self._transfers.own_rate
        rate = max(self._probe.bytes_per_second, own_rate)
        if rate >= MAX_SLOW_RATIO * idle_rate:
            return Outcome(1.0, rate)
        return Outcome(min(1.0, rate / predicted), rate) if predicted else Outcome(None)
