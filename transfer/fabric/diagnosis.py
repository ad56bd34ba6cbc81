"""Classifies counter deltas as congestion, loss or flapping. Pure (no I/O).

The result explains a link that is known to be slow. It does not detect one: a healthy link at line rate is congested too.

RDMA timeouts give no cause, because a long queue or a dead port produces them as well.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import Enum


class Signal(Enum):
    """A network health counter, under a name that is the same for all NIC drivers. The enum values are used as metric labels."""

    SENT_PACKETS = "sent_packets"
    RECEIVED_PACKETS = "received_packets"
    CNP_RECEIVED = "cnp_received"
    CNP_SENT = "cnp_sent"
    CNP_IGNORED = "cnp_ignored"
    ECN_MARKED = "ecn_marked"
    XMIT_WAIT = "xmit_wait"
    QUEUED_PACKETS = "queued_packets"
    """TCP segments that were sent while the round-trip time was far above its minimum."""
    SEQUENCE_ERRORS = "sequence_errors"
    OUT_OF_SEQUENCE = "out_of_sequence"
    ACK_TIMEOUTS = "ack_timeouts"
    RETRANSMITS = "retransmits"
    RETRIES_EXCEEDED = "retries_exceeded"
    DISCARDS = "discards"
    PHYSICAL_ERRORS = "physical_errors"
    RNR_NAKS = "rnr_naks"
    OUT_OF_BUFFER = "out_of_buffer"
    LINK_DOWNED = "link_downed"
    LINK_RECOVERIES = "link_recoveries"
    CARRIER_CHANGES = "carrier_changes"
    BUSY_MICROSECONDS = "busy_microseconds"
    RECEIVER_LIMITED_MICROSECONDS = "receiver_limited_microseconds"
    THROTTLED_MICROSECONDS = "throttled_microseconds"
    PORTS_WITHOUT_COUNTERS = "ports_without_counters"
    """The number of RDMA ports whose counters cannot be read. Congestion and loss on those ports go unnoticed."""


Counts = Mapping[Signal, int]


class Cause(Enum):
    CONGESTION = "congestion"
    LOSS = "loss"
    FLAPPING = "flapping"


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """The explanation of a slow link.

    ``cause`` is None if the counters show no fault. ``is_capped`` means that --max-send-rate delayed the sender.
    """

    cause: Cause | None
    evidence: tuple[str, ...]
    is_capped: bool = False


@dataclass(frozen=True, slots=True)
class _Rule:
    """A rule that applies if a counter rose by at least ``min_count``, and by at least ``min_ratio`` of the counter ``per``."""

    cause: Cause | None
    signal: Signal
    text: str
    min_ratio: float = 0.0
    per: Signal = Signal.SENT_PACKETS
    min_count: int = 3


# The first matching rule gives the cause, so the order matters. Flapping and congestion precede packet loss, because both also
# lose packets. CRC errors precede congestion, because a full queue corrupts nothing. RDMA's loss threshold is lower than TCP's,
# because go-back-N resends a whole window for each lost packet.
_RULES = (
    _Rule(Cause.FLAPPING, Signal.LINK_DOWNED, "link-down events", min_count=1),
    _Rule(Cause.FLAPPING, Signal.CARRIER_CHANGES, "carrier changes", min_count=1),
    _Rule(Cause.FLAPPING, Signal.LINK_RECOVERIES, "link retrainings", min_count=1),
    _Rule(Cause.LOSS, Signal.PHYSICAL_ERRORS, "symbol or CRC errors", 1e-6, Signal.RECEIVED_PACKETS),
    _Rule(Cause.CONGESTION, Signal.CNP_RECEIVED, "CNPs received", 1e-3),
    _Rule(Cause.CONGESTION, Signal.CNP_IGNORED, "CNPs ignored", 1e-3),
    _Rule(Cause.CONGESTION, Signal.CNP_SENT, "CNPs sent", 1e-3, Signal.RECEIVED_PACKETS),
    _Rule(Cause.CONGESTION, Signal.ECN_MARKED, "ECN marks", 1e-2, Signal.RECEIVED_PACKETS),
    _Rule(Cause.CONGESTION, Signal.XMIT_WAIT, "port_xmit_wait ticks", 10.0, min_count=1000),
    _Rule(Cause.CONGESTION, Signal.QUEUED_PACKETS, "segments with queueing delay", 0.5, min_count=100),
    _Rule(Cause.LOSS, Signal.RETRIES_EXCEEDED, "requests out of retries", min_count=1),
    _Rule(Cause.LOSS, Signal.ACK_TIMEOUTS, "ACK timeouts"),
    _Rule(Cause.LOSS, Signal.SEQUENCE_ERRORS, "sequence error NAKs", 1e-5),
    _Rule(Cause.LOSS, Signal.OUT_OF_SEQUENCE, "packets out of sequence", 1e-5, Signal.RECEIVED_PACKETS),
    _Rule(Cause.LOSS, Signal.DISCARDS, "discarded packets", 1e-5),
    _Rule(Cause.LOSS, Signal.RETRANSMITS, "retransmissions", 2e-3),
    _Rule(None, Signal.RNR_NAKS, "RNR NAKs from a slow receiver"),
    _Rule(None, Signal.OUT_OF_BUFFER, "packets without a receive buffer", per=Signal.RECEIVED_PACKETS),
)

# Error thresholds are ratios of errors to packets. This packet count is assumed if a port reports none, as mlx5 does in a pod
# that shares the device. It equals about 30 ms of traffic at 100 Gb/s.
_ASSUMED_PACKETS = 100_000


def classify(counts: Counts, ambiguous: Collection[Signal] = ()) -> Diagnosis:
    """Return the likely cause of a slow link, given the increases of its NIC or TCP counters over one interval.

    ``counts`` may be the sum of both ends' counters. Counters in ``ambiguous`` are listed as evidence, but never determine the
    cause.
    """
    causes = []
    evidence = []
    for rule in _RULES:
        # If the packet counter that a rule's ratio refers to is missing, use the packets sent. That is the case for TCP's ECN
        # marks, which the sender learns of from ACKs without counting received packets.
        count = counts.get(rule.signal, 0)
        num_packets = counts.get(rule.per) or counts.get(Signal.SENT_PACKETS, 0)
        if count >= max(rule.min_count, rule.min_ratio * (num_packets or _ASSUMED_PACKETS)):
            if rule.signal not in ambiguous:
                causes.append(rule.cause)
            evidence.append(f"{rule.text}: {count:,}" + (f" in {num_packets:,} packets" if rule.min_ratio * num_packets else ""))
    busy = counts.get(Signal.BUSY_MICROSECONDS, 0)
    limited = counts.get(Signal.RECEIVER_LIMITED_MICROSECONDS, 0)
    if 2 * limited > busy > 0:
        evidence.append(f"the receiver's TCP window was full for {limited / busy:.0%} of the sending time")
    if throttled := counts.get(Signal.THROTTLED_MICROSECONDS, 0):
        evidence.append(f"--max-send-rate delayed the sender for {throttled / 1e6:.3g} s")
    if counts.get(Signal.PORTS_WITHOUT_COUNTERS):
        evidence.append("an RDMA port has no readable counters, so congestion and loss may go unseen; run kvferry doctor")
    return Diagnosis(causes[0] if causes else None, tuple(evidence), is_capped=throttled > 0)
