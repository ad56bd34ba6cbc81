"""Opens RDMA devices and creates reliable connected (RC) queue pairs on them.

The caller exchanges each end's :class:`QueueAddress` out of band. Memory regions never allow remote writes: a peer can write only
through a memory window.
"""

from __future__ import annotations

import contextlib
import errno
import secrets
import time
from dataclasses import dataclass
from typing import Any

from kvferry.errors import ConfigError, OverloadedError, PeerUnavailableError, Stage, Where
from kvferry.transfer.verbs import constants
from kvferry.transfer.verbs.binding import load
from kvferry.transfer.verbs.budget import most_rails
from kvferry.transfer.verbs.device import Gid, Limits, Port
from kvferry.transfer.verbs.faults import WorkStatus, translate_errors, work_error
from kvferry.types import Path

__all__ = ["SEND_DEPTH", "Adapter", "Capacity", "Queue", "QueueAddress", "sending_queue"]

_MAX_SGE = 4
"""Scatter/gather entries per work request. With 16, a NIC's send queue would take four times the memory."""
INLINE_BYTES = 72
"""Inline data per work request. The command that ends a write is sent inline."""
SEND_DEPTH = 4096
"""Work requests in flight per rail: enough for a few slices of up to 1,024 extents each."""
_MIN_SEND_DEPTH = 1026
"""Work requests needed for one full slice and its trailer."""
_MAX_READS = 16
"""Outstanding RDMA READs per queue pair. This is the limit of ConnectX NICs."""
_HOP_LIMIT = 64

# An unacknowledged packet is retransmitted 6 times, each after 4.096 µs * 2 ** 14 = 67 ms. Devices may wait up to four times as
# long, so a lost peer is detected after 0.5 to 2 s. Soft-RoCE (rdma_rxe) would treat 7 retries as unlimited.
_TIMEOUT = 14
_RETRIES = 6
# Receiver not ready (RNR) means that the peer is busy. Retry without limit every 0.12 ms, about one thread wake-up.
_RNR_TIMER = 7
_RNR_RETRIES = 7
_REQUEST_SECONDS = 10.0
"""Completion timeout for a set-up work request. It exceeds the device's total retransmission time."""
_POLL_SECONDS = 0.0005
_BASE_ACCESS = constants.IBV_ACCESS_LOCAL_WRITE | constants.IBV_ACCESS_RELAXED_ORDERING
"""Access flags of every memory region. libibverbs ignores relaxed ordering where it is unsupported."""


@dataclass(frozen=True, slots=True)
class QueueAddress:
    """The parameters that a peer needs to connect to a queue pair.

    Attributes:
        packet_sequence: Initial packet sequence number (PSN).
        gid: The GID as eight groups of four hex digits.
        mtu: Active MTU in bytes.
        reads: Maximum number of incoming RDMA READs in flight.
    """

    qp_number: int
    packet_sequence: int
    gid: str
    lid: int
    mtu: int
    reads: int


@dataclass(frozen=True, slots=True)
class Capacity:
    """A queue pair's send and receive depths, and its scatter/gather entries and inline bytes per work request."""

    sends: int
    receives: int
    sge: int
    inline: int


class Adapter:
    """An open device and protection domain for one port. All its queue pairs can use the memory registered on it.

    Attributes:
        context: The pyverbs device context.
        pd: The pyverbs protection domain.
        queues: The open queue pairs.
        mtu: Active MTU in bytes, 256 to 4096.

    Raises:
        KvferryError: pyverbs is unavailable or the device cannot be opened.
    """

    def __init__(self, port: Port) -> None:
        load()
        self.port = port
        self.queues: set[Queue] = set()
        with translate_errors(f"{port} cannot be opened"), contextlib.ExitStack() as cleanup:
            from pyverbs.device import Context
            from pyverbs.pd import PD

            self.context: Any = Context(name=port.device)
            cleanup.callback(self.context.close)
            self.pd: Any = PD(self.context)
            self.limits = _read_limits(self.context.query_device())
            attributes = self.context.query_port(port.number)
            self.lid: int = attributes.lid
            self.mtu = 128 << int(attributes.active_mtu)
            cleanup.pop_all()

    def register(self, address: int, nbytes: int, *, readable: bool) -> Any:
        """Register mapped memory and return its pyverbs MR. If ``readable``, any peer with the rkey may read it.

        The memory must outlive the MR, and the MR must outlive the memory windows bound to it.

        Raises:
            MemoryUnavailableError: The locked-memory limit is reached.
            ConfigError: The device cannot access the memory.
        """
        access = _BASE_ACCESS
        if self.limits.memory_windows:
            access |= constants.IBV_ACCESS_MW_BIND
        if readable:
            access |= constants.IBV_ACCESS_REMOTE_READ
        with translate_errors(f"{self.port} cannot register {nbytes} bytes of memory"):
            from pyverbs.mr import MR

            return MR(self.pd, nbytes, access, address=address)

    def register_dma_buf(self, fd: int, offset: int, nbytes: int) -> Any:
        """Register ``nbytes`` of accelerator memory at ``offset`` in the dma-buf ``fd``, and return its pyverbs MR.

        The caller keeps ownership of ``fd``. The MR's addresses start at ``offset``. It can be the source of a transfer but not
        the target of a grant, because the kernel allows no memory windows on a dma-buf.

        Raises:
            ConfigError: The device, its driver or pyverbs lacks dma-buf support.
        """
        with translate_errors(f"{self.port} cannot register {nbytes} bytes of a dma-buf"):
            from pyverbs.mr import DmaBufMR

            return DmaBufMR(self.pd, nbytes, _BASE_ACCESS, dmabuf=fd, offset=offset)

    def require_room(self, link: str) -> None:
        """Raise OverloadedError if ``link`` has used its queue pair budget. Its first queue pair is always allowed."""
        links = [queue.link for queue in tuple(self.queues)]
        num_own = links.count(link)
        if num_own >= most_rails(self.limits.qp, len(links) - num_own, len({*links, link})):
            raise OverloadedError(
                f"the link has used its queue pair budget on {self.port}",
                where=Where(Stage.CONNECT, path=Path.RDMA),
                why=f"it has {num_own}, and this process uses {len(links):,} of the device's {self.limits.qp:,} queue pairs",
                hint="Lower --streams to leave room for more peers.",
            )

    def close(self) -> None:
        """Close the device and destroy every resource created on it."""
        with translate_errors(f"{self.port} cannot be closed"):
            for queue in tuple(self.queues):
                queue.close()
            self.context.close()


class Queue:
    """An RC queue pair with send and receive completion queues that share one completion channel.

    ``qp``, ``channel``, ``sent`` and ``received`` are the pyverbs objects. Receives may be posted before :meth:`connect`.

    Attributes:
        capacity: The requested depths, reduced to the device's limits.
        link: The link whose budget the queue pair counts against. Empty for a probe.

    Raises:
        MemoryUnavailableError: The device is out of resources.
        OverloadedError: The link has used its queue pair budget.
    """

    def __init__(self, adapter: Adapter, send_depth: int, receive_depth: int, link: str = "") -> None:
        if link:
            adapter.require_room(link)
        self.link = link
        limits = adapter.limits
        sends, receives = (min(depth, limits.wr, limits.cqe) for depth in (send_depth, receive_depth))
        self._adapter = adapter
        self._packet_sequence = secrets.randbits(24)
        with translate_errors(f"{adapter.port} cannot create a queue pair"), contextlib.ExitStack() as cleanup:
            from pyverbs.cq import CQ, CompChannel

            self.channel: Any = CompChannel(adapter.context)
            cleanup.callback(self.channel.close)
            self.sent: Any = CQ(adapter.context, sends, None, self.channel)
            cleanup.callback(self.sent.close)
            self.received: Any = CQ(adapter.context, receives, None, self.channel)
            cleanup.callback(self.received.close)
            self.qp, self.capacity = self._create_queue_pair(sends, receives, INLINE_BYTES)
            cleanup.callback(self.qp.close)
            self._cleanup = cleanup.pop_all()
        adapter.queues.add(self)

    def address(self, gid: Gid) -> QueueAddress:
        """Return the address to send to the peer, with ``gid`` as the source GID."""
        reads = min(_MAX_READS, self._adapter.limits.reads)
        return QueueAddress(self.qp.qp_num, self._packet_sequence, gid.raw, self._adapter.lid, self._adapter.mtu, reads)

    def connect(self, peer: QueueAddress, gid: Gid) -> None:
        """Connect to ``peer`` from the source GID ``gid`` and move the queue pair to the ready-to-send state.

        The peer may send once it has connected too. Raises ConfigError if there is no route to the peer's GID.
        """
        with translate_errors(f"{self._adapter.port} cannot connect to {peer.gid}"):
            self.qp.to_rts(self._build_attributes(peer, gid))

    def _build_attributes(self, peer: QueueAddress, gid: Gid) -> Any:
        from pyverbs.addr import GID, AHAttr, GlobalRoute
        from pyverbs.qp import QPAttr

        port = self._adapter.port.number
        route = GlobalRoute(dgid=GID(peer.gid), sgid_index=gid.index, hop_limit=_HOP_LIMIT)
        attributes = QPAttr(port_num=port)
        attributes.ah_attr = AHAttr(gr=route, is_global=1, port_num=port, dlid=peer.lid)
        attributes.dest_qp_num = peer.qp_number
        attributes.path_mtu = (min(self._adapter.mtu, peer.mtu) // 128).bit_length() - 1
        attributes.rq_psn = peer.packet_sequence
        attributes.sq_psn = self._packet_sequence
        attributes.max_dest_rd_atomic = min(_MAX_READS, self._adapter.limits.reads)
        attributes.max_rd_atomic = min(_MAX_READS, self._adapter.limits.reads, peer.reads)
        attributes.min_rnr_timer = _RNR_TIMER
        attributes.timeout = _TIMEOUT
        attributes.retry_cnt = _RETRIES
        attributes.rnr_retry = _RNR_RETRIES
        return attributes

    def let_write(self, memory: Any, address: int, nbytes: int, *, readable: bool = False) -> int:
        """Bind a writable type 2 memory window to ``nbytes`` at ``address`` in the MR ``memory``, and return its rkey.

        The rkey works only on this queue pair, until it is closed. Raises KvferryError on failure.
        """
        access = constants.IBV_ACCESS_REMOTE_WRITE | (constants.IBV_ACCESS_REMOTE_READ if readable else 0)
        with translate_errors(f"{self._adapter.port} cannot create a type 2 memory window"):
            from pyverbs.mr import MW, MWBindInfo
            from pyverbs.wr import SendWR

            window = MW(self._adapter.pd, constants.IBV_MW_TYPE_2)
            self._cleanup.callback(window.close)
            with SendWR(opcode=constants.IBV_WR_BIND_MW) as request:
                request.set_bind_wr(window, MWBindInfo(memory, address, nbytes, access))
                self.carry_out(request)
                return int(request.rkey)

    def carry_out(self, request: Any) -> None:
        """Post one pyverbs SendWR on an idle queue pair and wait for its completion. Raises KvferryError on failure."""
        with translate_errors(f"{self._adapter.port} cannot execute a work request"):
            self.qp.post_send(request)
            deadline = time.monotonic() + _REQUEST_SECONDS
            while time.monotonic() < deadline:
                _, completions = self.sent.poll()
                for completion in completions or ():
                    if completion.status != WorkStatus.SUCCESS:
                        raise work_error(WorkStatus(completion.status), Where(Stage.CONNECT, path=Path.RDMA))
                    return
                time.sleep(_POLL_SECONDS)
        raise PeerUnavailableError("an RDMA work request timed out", why=f"no completion arrived within {_REQUEST_SECONDS:g} s")

    def close(self) -> None:
        """Destroy the queue pair and the memory windows that :meth:`let_write` created.

        Destroy any other window bound through this queue pair first, or soft-RoCE blocks for 50 s.
        """
        self._adapter.queues.discard(self)
        with translate_errors(f"{self._adapter.port} cannot destroy a queue pair"):
            self._cleanup.close()

    def _create_queue_pair(self, sends: int, receives: int, inline: int) -> tuple[Any, Capacity]:
        from pyverbs.pyverbs_error import PyverbsRDMAError
        from pyverbs.qp import QP, QPAttr, QPCap, QPInitAttr

        sge = min(_MAX_SGE, self._adapter.limits.sge)
        caps = QPCap(max_send_wr=sends, max_recv_wr=receives, max_send_sge=sge, max_recv_sge=1, max_inline_data=inline)
        init_attributes = QPInitAttr(qp_type=constants.IBV_QPT_RC, scq=self.sent, rcq=self.received, cap=caps, sq_sig_all=0)
        start = QPAttr(port_num=self._adapter.port.number)
        start.qp_access_flags = constants.IBV_ACCESS_REMOTE_READ | constants.IBV_ACCESS_REMOTE_WRITE
        try:
            qp = QP(self._adapter.pd, init_attributes, start)
        except PyverbsRDMAError as error:
            if error.error_code != errno.EINVAL or not inline:
                raise
            return self._create_queue_pair(sends, receives, 0)  # The inline limit cannot be queried and is lower on some devices.
        return qp, Capacity(sends, receives, sge, init_attributes.max_inline_data)


def sending_queue(adapter: Adapter, link: str = "") -> Queue:
    """Create the queue pair of an outgoing rail.

    Raises ConfigError if the device's send depth or inline limit is too small, besides the errors of :class:`Queue`.
    """
    queue = Queue(adapter, SEND_DEPTH, 1, link)
    capacity = queue.capacity
    if capacity.inline >= INLINE_BYTES and capacity.sends >= _MIN_SEND_DEPTH:
        return queue
    queue.close()
    raise ConfigError(
        f"the queue pairs of {adapter.port} are too small",
        where=Where(Stage.CONNECT, path=Path.RDMA),
        why=f"they support {capacity.sends} work requests and {capacity.inline} inline bytes, "
        f"but kvferry needs {_MIN_SEND_DEPTH} and {INLINE_BYTES}",
        hint="Use another device or --path tcp.",
    )


def _read_limits(device: Any) -> Limits:
    return Limits(
        sge=device.max_sge,
        wr=device.max_qp_wr,
        cqe=device.max_cqe,
        reads=min(device.max_qp_rd_atom, device.max_qp_init_rd_atom),
        qp=device.max_qp,
        cq=device.max_cq,
        mr=device.max_mr,
        memory_windows=device.max_mw,
    )
