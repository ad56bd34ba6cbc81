"""Opens RDMA devices and creates reliable connected (RC) queue pairs on them.

The caller exchanges each end's :class:`QueueAddress` out of band. Unless ``--rdma-protection region`` is set, host memory allows
no remote writes, and a peer can write it only through a memory window.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import logging
import os
import secrets
import socket
import time
from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass
from ipaddress import IPv6Address
from typing import Any

from kvferry.common.logs import shown
from kvferry.config.rdma_settings import DEFAULT_RDMA
from kvferry.errors import ConfigError, KvferryError, OverloadedError, PeerUnavailableError, Stage, Where
from kvferry.transfer.native.verbs import connect_pair
from kvferry.transfer.verbs import constants, registration
from kvferry.transfer.verbs.address import QueueAddress
from kvferry.transfer.verbs.binding import choose_binding
from kvferry.transfer.verbs.budget import most_rails
from kvferry.transfer.verbs.device import Gid, Limits, LinkLayer, Port
from kvferry.transfer.verbs.faults import WorkStatus, set_up_error, translate_errors, work_error
from kvferry.transfer.verbs.libibverbs import objects
from kvferry.transfer.verbs.providers import require_provider
from kvferry.types import Path

log = logging.getLogger(__name__)

_MAX_SGE = 4
"""Scatter/gather entries per work request. It is kept low, because 16 would quadruple the memory of a NIC's send queue."""
INLINE_BYTES = 72
"""Bytes of inline data per work request. They must hold the message that tells the receiver that a write is complete."""
SEND_DEPTH = DEFAULT_RDMA.queue_depth
"""Default send queue depth of a queue pair.

The native core posts up to 1,024 work requests at a time, and the queue has room for a few such groups.
"""
_MIN_SEND_DEPTH = 1026
"""The smallest send queue depth that the native core accepts.

The core posts up to 1,024 writes at a time, and reserves two more entries for the message that reports them to the receiver.
"""
_MAX_READS = 16
"""Outstanding RDMA READs per queue pair. This is the limit of ConnectX NICs."""
_HOP_LIMIT = 64
_FULL_MEMBER = 0x8000
"""The membership bit of a partition key."""

# Receiver not ready (RNR) means that the peer is busy. Retry without limit every 0.12 ms, about one thread wake-up.
_RNR_TIMER = 7
_RNR_RETRIES = 7
_REQUEST_SECONDS = 10.0
"""Completion timeout for a set-up work request. It exceeds the device's total retransmission time."""
_POLL_SECONDS = 0.0005
_BASE_ACCESS = constants.IBV_ACCESS_LOCAL_WRITE | constants.IBV_ACCESS_RELAXED_ORDERING
"""Access flags of every memory region. libibverbs ignores relaxed ordering where it is unsupported."""

_open_adapters: set[Adapter] = set()


def configure_libibverbs() -> None:
    """Set the environment variables of libibverbs. Call this before the process first uses that library."""
    # Freeing the queue pairs and other objects of a removed device otherwise fails with EIO.
    os.environ.setdefault("RDMAV_ALLOW_DISASSOC_DESTROY", "1")
    # With RDMAV_FORK_SAFE, rdma-core up to 50 calls madvise() on each registered range, which must be aligned to its page size.
    os.environ.setdefault("RDMAV_HUGEPAGES_SAFE", "1")


def count_rails() -> Counter[str]:
    """Return the number of queue pairs on each RDMA port, inbound and outbound, over all KV pools of this process."""
    counts: Counter[str] = Counter()
    for adapter in tuple(_open_adapters):
        counts[str(adapter.port)] += sum(bool(queue.link) for queue in tuple(adapter.queues))
    return counts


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
        verbs: The classes of pyverbs, or kvferry's stand-ins for them. Wherever this package names pyverbs, either applies.
        context: The pyverbs device context.
        pd: The pyverbs protection domain.
        queues: The open queue pairs.
        is_retired: Whether the port is no longer used, so that the device is to be closed once its queue pairs have ended.
        mtu: The smaller of the active and the configured MTU in bytes, 256 to 4096.
        max_sends: The limit on send depths. It starts at the advertised one, and drops if the device refuses a queue pair.

    Raises:
        KvferryError: libibverbs is unavailable or the device cannot be opened.
    """

    def __init__(self, port: Port) -> None:
        configure_libibverbs()
        self.verbs, _ = choose_binding()
        # Use kvferry's own binding for a renamed device, because pyverbs finds devices only by the old names that libibverbs has
        # cached.
        if objects.is_name_stale(port.device):
            self.verbs = objects
        self.port = port
        self.pkey_index = 0
        self.is_retired = False
        self.queues: set[Queue] = set()
        with translate_errors(f"{port} cannot be opened"), contextlib.ExitStack() as cleanup:
            try:
                self.context: Any = self.verbs.Context(name=port.device)
            except Exception:
                require_provider(port)
                raise
            cleanup.callback(self.context.close)
            self.pd: Any = self.verbs.PD(self.context)
            device = self.context.query_device()
            self.limits = _read_limits(device)
            self._max_region_bytes = device.max_mr_size
            self.max_sends = min(self.limits.wr, self.limits.cqe)
            self.refresh(port)
            if not port.settings.uses_region_keys:
                self._require_memory_windows(device.device_cap_flags)
            cleanup.pop_all()
        _open_adapters.add(self)

    def refresh(self, port: Port) -> None:
        """Store ``port``, a fresh reading from sysfs, and query its LID, MTU and partition. Raises KvferryError on failure."""
        with translate_errors(f"{port} cannot be queried"):
            attributes = self.context.query_port(port.number)
            self.lid: int = attributes.lid
            self.mtu: int = min(128 << int(attributes.active_mtu), port.settings.mtu)
            if port.active and port.link_layer is LinkLayer.INFINIBAND:
                self.pkey_index = self._find_pkey_index(attributes.pkey_tbl_len)
        self.port = port

    def _find_pkey_index(self, table_size: int) -> int:
        """Return the index of the configured partition, preferring full membership. Raises ConfigError if the port lacks it."""
        pkey = self.port.settings.pkey
        index = self.port.settings.pkey_index
        if pkey is None and not index:
            return 0
        entries = {at: socket.ntohs(self.context.query_pkey(self.port.number, at)) for at in range(table_size)}
        table = {at: key for at, key in entries.items() if key & ~_FULL_MEMBER}
        found = [at for at, key in table.items() if (at == index if pkey is None else key | _FULL_MEMBER == pkey | _FULL_MEMBER)]
        if not found:
            raise ConfigError(
                f"{self.port} has no partition key {f'at index {index}' if pkey is None else f'{pkey:#06x}'}",
                why=f"it has {', '.join(f'{key:#06x} at index {at}' for at, key in table.items()) or 'none'}",
                hint="Check --rdma-pkey or --rdma-pkey-index, and the subnet manager's partitions.",
            )
        return max(found, key=table.__getitem__)

    def _require_memory_windows(self, capabilities: int) -> None:
        """Raise ConfigError unless the device supports type 2 memory windows.

        Both checks are needed: irdma allocates windows of a type that an E810 does not advertise, and bnxt_re advertises
        windows that only the kernel can use.
        """
        if not capabilities & (constants.IBV_DEVICE_MEM_WINDOW_TYPE_2A | constants.IBV_DEVICE_MEM_WINDOW_TYPE_2B):
            raise self._explain_missing_windows("the device does not advertise them")
        try:
            self.verbs.MW(self.pd, constants.IBV_MW_TYPE_2).close()
        except self.verbs.PyverbsRDMAError as error:
            if error.error_code == errno.ENOMEM:
                raise
            raise self._explain_missing_windows(str(error)) from error

    def _explain_missing_windows(self, cause: str) -> ConfigError:
        return ConfigError(
            f"{self.port} has no type 2 memory windows",
            why=f"kvferry needs them to confine a sender to its grants ({cause})",
            hint="If all sidecars are trusted, set --rdma-protection region. Otherwise use --path tcp.",
        )

    def register(self, address: int, nbytes: int, *, readable: bool, writable: bool = False) -> Any:
        """Register mapped memory and return its pyverbs MR. ``readable`` and ``writable`` apply to any peer with the rkey.

        The memory must outlive the MR, and the MR must outlive the memory windows bound to it.

        Raises:
            MemoryUnavailableError: The locked-memory limit is reached.
            ConfigError: The device cannot access the memory, or not that much as one region.
        """
        access = _BASE_ACCESS
        access |= constants.IBV_ACCESS_REMOTE_WRITE if self.port.settings.uses_region_keys else constants.IBV_ACCESS_MW_BIND
        if writable:
            access |= constants.IBV_ACCESS_REMOTE_WRITE
        if readable:
            access |= constants.IBV_ACCESS_REMOTE_READ
        try:
            with translate_errors(f"{self.port} cannot register {nbytes} bytes of memory"):
                return registration.register_memory(self.pd, address, nbytes, access)
        except KvferryError as error:
            # Compare the size with max_mr_size only after registration has failed, because some devices accept more than they
            # advertise.
            if nbytes <= self._max_region_bytes:
                raise
            why = f"its max_mr_size is {self._max_region_bytes}, and {error.why}"
            raise ConfigError(error.what, where=error.where, why=why, hint="Use a smaller staging pool or store.") from error

    def register_dma_buf(self, fd: int, offset: int, nbytes: int, *, writable: bool = False) -> Any:
        """Register ``nbytes`` of accelerator memory at ``offset`` in the dma-buf ``fd``, and return its pyverbs MR.

        The caller keeps ownership of ``fd``. The MR's addresses start at ``offset``. The kernel allows no memory windows on a
        dma-buf, so if it is ``writable``, any peer with the rkey may write all of it.

        Raises:
            ConfigError: The device or its driver lacks dma-buf support.
        """
        with translate_errors(f"{self.port} cannot register {nbytes} bytes of a dma-buf"):
            access = _BASE_ACCESS | (constants.IBV_ACCESS_REMOTE_WRITE if writable else 0)
            return registration.register_dma_buf(self.pd, fd, offset, nbytes, access)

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
        _open_adapters.discard(self)
        with translate_errors(f"{self.port} cannot be closed"):
            for queue in tuple(self.queues):
                queue.close()
            self.context.close()


class Queue:
    """An RC queue pair with send and receive completion queues that share one completion channel.

    ``qp``, ``channel``, ``sent`` and ``received`` are the pyverbs objects. Receives may be posted before :meth:`connect`.

    Attributes:
        capacity: The requested depths, reduced to what the device can create.
        link: The ID of the peer connection whose share of the device's queue pairs this one counts against. It is empty for a
            test queue pair.

    Raises:
        MemoryUnavailableError: The device is out of resources.
        OverloadedError: The link has used its queue pair budget.
    """

    def __init__(self, adapter: Adapter, send_depth: int, receive_depth: int, link: str = "") -> None:
        if link:
            adapter.require_room(link)
        self.link = link
        sends = min(send_depth, adapter.max_sends)
        receives = min(receive_depth, adapter.limits.wr, adapter.limits.cqe)
        self._adapter = adapter
        self._verbs = adapter.verbs
        # Both ends must use the MTU that the handshake announces, even if the port's MTU changes meanwhile.
        self._mtu = adapter.mtu
        self._packet_sequence = secrets.randbits(24)
        with translate_errors(f"{adapter.port} cannot create a queue pair"), contextlib.ExitStack() as cleanup:
            self.channel: Any = self._verbs.CompChannel(adapter.context)
            cleanup.callback(self.channel.close)
            self.sent: Any = self._verbs.CQ(adapter.context, sends, None, self.channel)
            cleanup.callback(self.sent.close)
            self.received: Any = self._verbs.CQ(adapter.context, receives, None, self.channel)
            cleanup.callback(self.received.close)
            self.qp, self.capacity = self._fit_queue_pair(sends, receives)
            cleanup.callback(self.qp.close)
            self._cleanup = cleanup.pop_all()
        adapter.queues.add(self)
        if self.capacity.sends < send_depth:
            _warn_once_of_depth(adapter.port.device, send_depth, self.capacity.sends)

    def address(self, gid: Gid) -> QueueAddress:
        """Return the address to send to the peer, with ``gid`` as the source GID."""
        adapter = self._adapter
        port = self._adapter.port
        reads = min(_MAX_READS, adapter.limits.reads)
        lid = adapter.lid if port.link_layer is LinkLayer.INFINIBAND else 0
        return QueueAddress(self.qp.qp_num, self._packet_sequence, gid.raw, lid, self._mtu, reads, str(port), port.mbps)

    def connect(self, peer: QueueAddress, gid: Gid) -> None:
        """Connect to ``peer`` from the source GID ``gid`` and move the queue pair to the ready-to-send state.

        The peer may send once it has connected too. Raises ConfigError if there is no route to the peer's GID. Resolving the
        route can take a second on RoCE, so the native core makes the call. pyverbs would hold the GIL meanwhile.
        """
        adapter = self._adapter
        settings = self._adapter.port.settings
        what = f"{adapter.port} cannot connect from {gid.address} to {peer.ip}"
        reads = min(_MAX_READS, adapter.limits.reads)
        with translate_errors(what):
            try:
                connect_pair(
                    self.qp,
                    IPv6Address(peer.gid).packed,
                    port_num=adapter.port.number,
                    sgid_index=gid.index,
                    hop_limit=_HOP_LIMIT,
                    traffic_class=adapter.port.traffic_class,
                    dlid=peer.lid,
                    sl=settings.service_level,
                    dest_qp_num=peer.qp_number,
                    path_mtu=(min(self._mtu, peer.mtu) // 128).bit_length() - 1,
                    rq_psn=peer.packet_sequence,
                    sq_psn=self._packet_sequence,
                    max_dest_rd_atomic=reads,
                    max_rd_atomic=min(reads, peer.reads),
                    min_rnr_timer=_RNR_TIMER,
                    rnr_retry=_RNR_RETRIES,
                    timeout=settings.timeout,
                    retry_cnt=settings.retries,
                )
            except OSError as error:
                raise set_up_error(what, error.errno or errno.EIO, Where(Stage.CONNECT, path=Path.RDMA)) from error

    def let_write(self, memory: Any, address: int, nbytes: int, *, readable: bool = False) -> int:
        """Bind a writable type 2 memory window to ``nbytes`` at ``address`` in the MR ``memory``, and return its rkey.

        The rkey works only on this queue pair, until it is closed. Under ``--rdma-protection region``, no window is bound and the
        MR's own rkey is returned. Raises KvferryError on failure.
        """
        if self._adapter.port.settings.uses_region_keys:
            return int(memory.rkey)
        access = constants.IBV_ACCESS_REMOTE_WRITE | (constants.IBV_ACCESS_REMOTE_READ if readable else 0)
        with translate_errors(f"{self._adapter.port} cannot create a type 2 memory window"):
            window = self._verbs.MW(self._adapter.pd, constants.IBV_MW_TYPE_2)
            self._cleanup.callback(window.close)
            with self._verbs.SendWR(opcode=constants.IBV_WR_BIND_MW) as request:
                request.set_bind_wr(window, self._verbs.MWBindInfo(memory, address, nbytes, access))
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
        try:
            with translate_errors(f"{self._adapter.port} cannot destroy a queue pair"):
                self._cleanup.close()
        finally:
            self._adapter.queues.discard(self)

    def _fit_queue_pair(self, sends: int, receives: int) -> tuple[Any, Capacity]:
        """Create the deepest queue pair with up to ``sends`` entries, and with inline data if the device allows it.

        The usable depth and inline size cannot be queried, so they are found by trial. For example, mlx5 advertises its depth in
        units of 64 bytes, and each of kvferry's work requests takes five units.
        """

        def is_refused(depth: int, inline: int) -> bool:
            try:
                self._create_queue_pair(depth, receives, inline)[0].close()
            except self._verbs.PyverbsRDMAError as error:
                if error.error_code != errno.EINVAL:
                    raise
                return True
            return False

        try:
            return self._create_queue_pair(sends, receives, INLINE_BYTES)
        except self._verbs.PyverbsRDMAError as error:
            if error.error_code != errno.EINVAL:
                raise
        inline = 0 if is_refused(1, INLINE_BYTES) else INLINE_BYTES
        depth = max(1, bisect_left(range(1, sends + 1), True, key=lambda each: is_refused(each, inline)))
        created = self._create_queue_pair(depth, receives, inline)
        if depth < sends:
            self._adapter.max_sends = depth
        return created

    def _create_queue_pair(self, sends: int, receives: int, inline: int) -> tuple[Any, Capacity]:
        sge = min(_MAX_SGE, self._adapter.limits.sge)
        caps = self._verbs.QPCap(
            max_send_wr=sends, max_recv_wr=receives, max_send_sge=sge, max_recv_sge=1, max_inline_data=inline
        )
        init_attributes = self._verbs.QPInitAttr(
            qp_type=constants.IBV_QPT_RC, scq=self.sent, rcq=self.received, cap=caps, sq_sig_all=0
        )
        start = self._verbs.QPAttr(port_num=self._adapter.port.number)
        start.pkey_index = self._adapter.pkey_index
        start.qp_access_flags = constants.IBV_ACCESS_REMOTE_READ | constants.IBV_ACCESS_REMOTE_WRITE
        qp = self._verbs.QP(self._adapter.pd, init_attributes, start)
        return qp, Capacity(sends, receives, sge, init_attributes.max_inline_data)


def sending_queue(adapter: Adapter, link: str = "") -> Queue:
    """Create a queue pair for sending to a peer.

    Raises ConfigError if the device's send queue depth or inline data limit is too small. Errors from :class:`Queue` pass
    through.
    """
    queue = Queue(adapter, adapter.port.settings.queue_depth, 1, link)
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


@functools.cache
def _warn_once_of_depth(device: str, requested: int, depth: int) -> None:
    log.warning("using the device's largest send queue depth %s", shown(device=device, requested=requested, depth=depth))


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
