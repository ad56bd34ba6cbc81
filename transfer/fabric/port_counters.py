"""Reads an RDMA port's ``counters`` and ``hw_counters`` from sysfs. A read can block on a firmware command."""

from __future__ import annotations

import contextlib
from collections import Counter
from pathlib import Path

from kvferry.transfer.fabric.diagnosis import Signal

__all__ = ["PortCounters"]

# Alternative names from Linux's drivers/infiniband. The first that a port has is used, because some drivers count an event in
# both folders. Names that are joined by "+" are added up.
_NAMES = {
    Signal.SENT_PACKETS: ("port_xmit_packets", "tx_pkts", "ip4OutPkts+ip6OutPkts", "tx_packets_cnt", "sent_pkts"),
    Signal.RECEIVED_PACKETS: ("port_rcv_packets", "rx_pkts", "ip4InPkts+ip6InPkts", "rx_packets_cnt", "rcvd_pkts"),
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
    """The counters under ``folder``, such as /sys/class/infiniband/mlx5_0/ports/1."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._signals: dict[Path, Signal] = {}
        self._last: dict[Path, int] = {}

    def read_deltas(self) -> Counter[Signal]:
        """Return the increases since the previous call, or zeros on the first. Unsupported counters are absent."""
        self._signals = self._signals or self._find_files()
        deltas: Counter[Signal] = Counter()
        for file, signal in self._signals.items():
            if (value := _read_number(file)) is not None:
                last = self._last.get(file, value)
                deltas[signal] += value - last if value >= last else value  # It was reset, or wrapped around.
                self._last[file] = value
        return deltas

    def _find_files(self) -> dict[Path, Signal]:
        signals: dict[Path, Signal] = {}
        for signal, alternatives in _NAMES.items():
            for names in alternatives:
                if files := [file for name in names.split("+") if (file := self._find_file(name))]:
                    signals |= dict.fromkeys(files, signal)
                    break
        return signals

    def _find_file(self, name: str) -> Path | None:
        files = (self._folder / group / name for group in ("hw_counters", "counters"))
        return next((file for file in files if _read_number(file) is not None), None)


def _read_number(file: Path) -> int | None:
    with contextlib.suppress(OSError, ValueError):  # A virtual function can fail the read or return "N/A (no PMA)".
        return int(file.read_bytes())
    return None
