"""Reads an RDMA port's counters from sysfs, or else over netlink. A read can block on a firmware command."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Collection
from pathlib import Path

from kvferry.transfer.fabric import netlink
from kvferry.transfer.fabric.diagnosis import Signal

Reader = Callable[[str], int | None]

_GROUPS = ("hw_counters", "counters")

# The names that Linux's RDMA drivers (drivers/infiniband) use for each counter. Only the first name that a port has is read,
# because some drivers count an event in both counters/ and hw_counters/. Names that are joined by "+" are added up.
_NAMES = {
    Signal.SENT_PACKETS: (
        "port_xmit_packets",
        "rdma_tx_packets",
        "tx_pkts",
        "ip4OutPkts+ip6OutPkts",
        "tx_packets_cnt",
        "sent_pkts",
    ),
    Signal.RECEIVED_PACKETS: (
        "port_rcv_packets",
        "rdma_rx_packets",
        "rx_pkts",
        "ip4InPkts+ip6InPkts",
        "rx_packets_cnt",
        "rcvd_pkts",
    ),
    Signal.CNP_RECEIVED: ("rp_cnp_handled", "rx_cnp_pkts", "cnpHandled", "rx_cnp_pkt"),
    Signal.CNP_SENT: ("np_cnp_sent", "tx_cnp_pkts", "cnpSent", "tx_cnp_pkt"),
    Signal.CNP_IGNORED: ("rp_cnp_ignored", "cnpIgnored"),
    Signal.ECN_MARKED: ("np_ecn_marked_roce_packets", "rx_ecn_marked_pkts", "RxECNMrkd"),
    Signal.XMIT_WAIT: ("port_xmit_wait",),
    Signal.SEQUENCE_ERRORS: ("packet_seq_err+implied_nak_seq_err", "seq_err_naks_rcvd", "sq_num_oos", "rcvd_seq_err"),
    Signal.OUT_OF_SEQUENCE: ("out_of_sequence", "oos_drop_count", "rq_num_oos", "out_of_seq_request"),
    Signal.ACK_TIMEOUTS: ("local_ack_timeout_err", "to_retransmits"),
    Signal.RETRANSMITS: ("roce_adp_retrans", "tcpRetransSegs", "RetransSegs", "completer_retry_err"),
    Signal.RETRIES_EXCEEDED: ("req_transport_retries_exceeded", "max_retry_exceeded", "sq_num_tree", "retry_exceeded_err"),
    Signal.DISCARDS: ("rx_roce_discards+tx_roce_discards", "ip4InDiscards+ip6InDiscards", "port_xmit_discards"),
    Signal.PHYSICAL_ERRORS: ("rx_roce_errors", "symbol_error+port_rcv_errors+rx_icrc_encapsulated"),
    Signal.RNR_NAKS: ("rnr_nak_retry_err", "rnr_naks_rcvd", "sq_num_rnr", "rcvd_rnr_err"),
    Signal.OUT_OF_BUFFER: ("out_of_buffer", "rx_out_of_buffer", "rq_num_rnr", "send_rnr_err"),
    Signal.LINK_DOWNED: ("link_downed",),
    Signal.LINK_RECOVERIES: ("link_error_recovery",),
}


class PortCounters:
    """The counters of the port whose ``folder`` is, for example, /sys/class/infiniband/mlx5_0/ports/1."""

    def __init__(self, folder: Path, signals: Collection[Signal] = tuple(Signal)) -> None:
        self._wanted = signals
        self._folder = folder
        self._signals: dict[str, Signal] = {}
        self._last: dict[str, int] = {}

    def read_deltas(self) -> Counter[Signal]:
        """Return the increases since the previous call, or zeros on the first. Unsupported counters are absent."""
        read = open_counters(self._folder)
        self._signals = self._signals or _find_counters(read, self._wanted)
        deltas: Counter[Signal] = Counter()
        for name, signal in self._signals.items():
            if (value := read(name)) is not None:
                last = self._last.get(name, value)
                # A counter that has decreased was reset or has wrapped around.
                deltas[signal] += value - last if value >= last else value
                self._last[name] = value
        return deltas


def open_counters(folder: Path) -> Reader:
    """Return a function that reads a port's counter by name, such as ``hw_counters/tx_bytes``, or gives None if it is absent.

    Open the counters again for each sample, because the function may read from a snapshot.
    """
    if shows_counters(folder):
        return lambda name: _read_number(folder / name)
    values = netlink.read_rdma_counters(folder.parent.parent.name, int(folder.name)) if folder.name.isdecimal() else {}
    return {f"hw_counters/{name}": value for name, value in values.items()}.get


def shows_counters(folder: Path) -> bool:
    """Return whether sysfs has an RDMA port's counters. It lacks them in a network namespace that only shares the device."""
    return any((folder / group).is_dir() for group in _GROUPS)


def _find_counters(read: Reader, wanted: Collection[Signal]) -> dict[str, Signal]:
    def find(name: str) -> str | None:
        return next((each for group in _GROUPS if read(each := f"{group}/{name}") is not None), None)

    signals: dict[str, Signal] = {}
    for signal, alternatives in _NAMES.items():
        if signal in wanted:
            for names in alternatives:
                if found := [each for name in names.split("+") if (each := find(name))]:
                    signals |= dict.fromkeys(found, signal)
                    break
    return signals


def _read_number(file: Path) -> int | None:
    with contextlib.suppress(OSError, ValueError):  # A virtual function can fail the read or return "N/A (no PMA)".
        return int(file.read_bytes())
    return None
