# Type stubs for the compiled core. The limit_* functions are benchmark baselines, documented in baselines.hpp.
# The other stubs are in router/native.pyi and kvstore/native_pool.pyi.
# ruff: noqa: PYI021 - the compiled classes have no other documentation

from collections.abc import Callable, Sequence
from typing import TypeAlias, TypeVar, type_check_only

import numpy as np
import numpy.typing as npt

from kvferry.native.status import EndpointEvent, Status

_Argument = TypeVar("_Argument")
_Result = TypeVar("_Result")
_Bytes: TypeAlias = npt.NDArray[np.uint8]
_Words: TypeAlias = npt.NDArray[np.uint64]
_Offsets: TypeAlias = npt.NDArray[np.uint64] | npt.NDArray[np.int64]
# How to access a memory region of a peer on this host, as (kind, fd, pid, address, size). With kind 0, `fd` is a sealed
# memfd to map. With kind 1, it is a file to read. With kind 2, the region is at `address` in process `pid`.
_PeerMemory: TypeAlias = tuple[int, int, int, int, int]
# (batch ID, status, bytes transferred or 0 on failure, seconds since submission)
_Completion: TypeAlias = tuple[int, Status, int, float]
# The parts of a memory region that have their own RDMA keys, as (offset, size, address, lkey or rkey), sorted by offset.
_Ranges: TypeAlias = list[tuple[int, int, int, int]]

class Endpoint:
    """Owns a process's registered memory, the byte ranges that peers may write (windows) and all links. Thread-safe.

    Args:
        copy_threads: Threads for shared-memory copies; 0 selects one per CPU, up to 4.
    """

    def __init__(self, copy_threads: int = 0) -> None: ...
    def register(self, memory: _Bytes, *, is_sparse: bool = False) -> int:
        """Register a writable one-dimensional uint8 array and keep it alive. Return its region ID, counting from 0.

        The pages are faulted in unless ``is_sparse`` is set.
        """

    def deregister(self, region: int, seconds: float) -> bool:
        """Reject new transfers on ``region`` and wait up to ``seconds`` for those in flight.

        Returns:
            True if the memory was released. False if it is still in use, in which case call again.

        Raises:
            ValueError: The region is not registered.
        """

    def open_window(self, window: int, epoch: int, region: int, offsets: _Offsets, lengths: _Offsets) -> None:
        """Open a write window, which lets peers write the byte ranges ``offsets`` and ``lengths`` of a memory region.

        Each write must carry the window's ID (``window``) and generation number (``epoch``), so that stale writes are refused.

        Raises:
            ValueError: The window is already open, the region is not registered, or a range is out of bounds.
        """

    def close_window(self, window: int) -> bool:
        """Reject further writes by peers to the byte ranges that were opened under the ID ``window``.

        Returns:
            True if no write is in progress. False if one is, in which case a QUIET event reports its end.

        Raises:
            KeyError: The window is not open.
        """

    def serve_shm(self, sock_fd: int, ring_fd: int, sq_event_fd: int, cq_event_fd: int, memories: Sequence[_PeerMemory]) -> int:
        """Serve an inbound shared-memory link and return its ID. The descriptors are duplicated.

        Raises ValueError or OSError if a descriptor is invalid.
        """

    def serve_tcp(self, link: int, sock_fd: int) -> int:
        """Serve a duplicate of the TCP socket ``sock_fd`` as one connection of an inbound link, and return the link's ID.

        If ``link`` is 0, a new link is created.

        Raises:
            ValueError: The link has ended or is not a TCP link.
            OSError: The descriptor is not a socket.
        """

    def drop(self, link: int) -> None:
        """End an inbound link, if it is still open. None of its writes modifies memory after this returns."""

    def events(self, seconds: float) -> list[EndpointEvent]:
        """Return the pending events in order, waiting up to ``seconds`` if there are none."""

    def wake(self) -> None:
        """Interrupt the current or next wait in :meth:`events`."""

    def connect_shm(self, sock_fd: int, ring_fd: int, sq_event_fd: int, cq_event_fd: int) -> Link:
        """Open an outbound shared-memory link after the handshake. The descriptors are duplicated.

        Raises ValueError or OSError if a descriptor is invalid.
        """

    def connect_tcp(self, max_unacked: int = ...) -> Link:
        """Create an outbound TCP link, to which the caller then adds connections with ``add_stream``.

        Sending pauses while ``max_unacked`` bytes are unacknowledged.
        """

    @property
    def refused(self) -> list[int]:
        """The number of rejected peer requests so far, indexed by :class:`Status`."""

    def close(self) -> None:
        """End all inbound and outbound links. No transfer accesses memory after this returns. Idempotent."""

class Link:
    """A thread-safe link to one incarnation of a peer, created by ``Endpoint.connect_shm`` or ``Endpoint.connect_tcp``."""

    def submit(
        self,
        batch: int,
        op: int,
        traffic: int,
        window: int,
        epoch: int,
        tag: bytes,
        local_region: int,
        remote_region: int,
        local_offsets: _Offsets,
        remote_offsets: _Offsets,
        lengths: _Offsets,
        deadline: float,
        local_steps: _Offsets | None = None,
        remote_steps: _Offsets | None = None,
    ) -> Status:
        """Submit a batch of extents to write. :meth:`poll` reports its completion.

        Args:
            batch: A positive ID that is unique among the link's pending batches.
            op: WRITE, as a :class:`Verb`.
            traffic: The priority class, as a :class:`TrafficNumber`.
            window: The ID under which the target has opened the destination bytes for writing.
            epoch: The generation number of that window, with which the target rejects stale writes.
            tag: 16 bytes, which the target reports in a write's ARRIVED event.
            deadline: An absolute ``time.monotonic`` value.
            local_steps: Base offsets. The extents are repeated once per step, shifted by it. The default is one step of 0.
            remote_steps: The matching base offsets in the remote region.

        Returns:
            OK if the batch was accepted. Otherwise BUSY (the queue is full), OUT_OF_RANGE, NOT_REGISTERED, OVERLAP or
                PEER_LOST.

        Raises:
            ValueError: An argument is invalid, or ``batch`` is already in flight.
        """

    def poll(self, seconds: float) -> list[_Completion]:
        """Drive the link and return its completions.

        Blocks until a batch completes, a stream fails, :meth:`wake` is called or ``seconds`` elapse.
        """

    def cancel(self, batch: int) -> None:
        """Cancel a batch. :meth:`poll` reports CANCELLED, or the original result if the batch had already finished.

        After that completion the local memory may be reused: the peer accepts no data that is read from it later.
        """

    def note(self, data: bytes) -> Status:
        """Send a control message to the receiving process, ordered after earlier messages and all completed batches.

        Returns:
            OK, BUSY if the queue is full, OUT_OF_RANGE if ``data`` exceeds 64 KiB, or PEER_LOST.
        """

    def add_stream(self, sock_fd: int) -> None:
        """Add a duplicate of ``sock_fd`` as another stream of a TCP link.

        Raises:
            ValueError: The link has ended or is not a TCP link.
            OSError: The descriptor is not a socket.
        """

    def broken_streams(self) -> int:
        """Return the number of TCP streams that failed since the previous call."""

    @property
    def streams(self) -> int:
        """The number of open TCP streams, or 0 for other transports."""

    @property
    def ended(self) -> bool: ...
    def wake(self) -> None:
        """Interrupt the current or next wait in :meth:`poll`."""

    def end(self) -> None:
        """Close the link. Pending batches complete with PEER_LOST, and local memory is not accessed after this returns."""

    def stream_stats(self) -> list[tuple[int, float]]:
        """Return (bytes transferred, seconds spent with slices in flight) for each TCP stream."""

def create_ring(sq_bytes: int = ..., cq_entries: int = 4096) -> tuple[int, int, int]:
    """Create the shared-memory submission and completion queues for transfers between two processes on one host.

    The process that submits the transfers (the initiator) calls this. Raises ValueError if a queue size is out of range.

    Returns:
        The queues' memfd, the eventfd that wakes the peer and the eventfd that wakes the initiator. The caller closes them.
    """

def copy(dst: _Bytes, src: _Bytes, dst_offsets: _Offsets, src_offsets: _Offsets, lengths: _Offsets, threads: int = 1) -> None:
    """Copy extents between two one-dimensional uint8 arrays.

    Raises:
        ValueError: An extent is out of bounds, or the offset and length arrays differ in size. Nothing is copied.
    """

def checksums(memory: _Bytes, offsets: _Offsets, lengths: _Offsets, ends: _Offsets) -> list[int]:
    """Return one XXH3-64 digest per group of extents. Digest i covers extents ``ends[i - 1]:ends[i]``, concatenated.

    Raises:
        ValueError: An extent is out of bounds, or ``ends`` is unsorted or exceeds the number of extents.
    """

def limit_copy(
    dst: _Bytes, src: _Bytes, dst_offsets: _Words, src_offsets: _Words, lengths: _Words, threads: int, streamed: bool
) -> None: ...
def limit_send(fd: int, memory: _Bytes, offsets: _Words, lengths: _Words) -> None: ...
def limit_receive(fd: int, memory: _Bytes, offsets: _Words, lengths: _Words) -> None: ...

# Copies byte ranges from `src` to `dst`, and returns their XXH3 digests as checksums() would. On x86-64 it needs AVX2.
# Its arguments are dst, src, dst_offsets, src_offsets, lengths and ends.
copy_and_hash: Callable[[_Bytes, _Bytes, _Words, _Words, _Words, _Words], list[int]] | None

# Limits how much later shared-memory links map of each region of a peer, and returns the previous limit. It is for tests.
def set_max_mapped_bytes(nbytes: int, /) -> int: ...

# While `window` is expected, a write to it waits instead of being refused. End that once it is open, or never will be.
def expect_window(endpoint: Endpoint, window: int, is_expected: bool, /) -> None: ...

# Lets peers that present `window` and `epoch` write the given byte ranges of `region`, repeated `num_copies` times at intervals
# of `stride` bytes. The repetitions must not interleave.
def open_strided_window(
    endpoint: Endpoint, window: int, epoch: int, region: int, offsets: _Words, lengths: _Words, stride: int, num_copies: int, /
) -> None: ...

# Lets peers that present `window` and `epoch` write the blocks whose IDs are in `table[first:]`. The pool must consist of
# `num_planes` equal sections, in each of which a block is `run_bytes` contiguous bytes. Returns False, and permits nothing, if an
# argument is invalid.
def open_block_window(
    endpoint: Endpoint,
    window: int,
    epoch: int,
    region: int,
    table: Sequence[int],
    first: int,
    num_blocks: int,
    run_bytes: int,
    num_planes: int,
    /,
) -> bool: ...

# Computes the byte ranges, each of `length` bytes, that copy whole KV blocks between two pools. `source` and `target` each
# describe a pool as (number of blocks, bytes from one block to the next, offsets of block 0's ranges).
class BlockRuns:
    def __init__(self, source: tuple[int, int, list[int]], target: tuple[int, int, list[int]], length: int, /) -> None: ...
    # Returns the source offsets, target offsets and lengths, packed as int64, that copy the blocks `source[first:end]` to
    # `target[first:end]`. Returns None unless both block tables are lists or tuples with valid int block IDs at those indices.
    def place(
        self, source: Sequence[int], target: Sequence[int], first: int, end: int, /
    ) -> tuple[bytes, bytes, bytes] | None: ...

# Like socket.send and socket.recv of up to 64 KiB on a non-blocking socket, but they keep the GIL.
def send_now(fd: int, data: bytes, flags: int) -> int: ...
def receive_now(fd: int) -> bytes: ...

# Returns function(argument), and defers the RDMA writes, control messages and background hashing that the function requests. They
# start together when it returns, or earlier if it makes a blocking call to the native core. The function must not wait for them
# in any other way, because they would never start.
def call_batched(function: Callable[[_Argument], _Result], argument: _Argument) -> _Result: ...

# Measures and adjusts a TCP link. tcp/tcp_link.hpp describes the methods.
class TcpControls:
    def __init__(self, link: Link) -> None: ...
    @property
    def outstanding_bytes(self) -> int: ...
    # Returns the total acknowledged bytes, the total seconds with a batch outstanding, and the minimum round trip in seconds.
    def measure(self) -> tuple[int, float, float]: ...
    def use_streams(self, count: int, /) -> None: ...
    def close_parked_streams(self) -> None: ...
    def set_max_unacked(self, nbytes: int, /) -> None: ...
    def set_slice_bytes(self, nbytes: int, /) -> None: ...

# Registers a link or an endpoint with the process-wide poller, through which a few threads serve all of them. Once wait() has
# returned its key, fetch its results with its poll(0) or events(0). Nothing else may poll it until remove().
class Polled:
    def __init__(self, source: Link | Endpoint, /) -> None: ...
    @property
    def key(self) -> int: ...
    # Runs the I/O of all registered links and endpoints until some have results or have timed out, and returns their keys. The
    # poller leaves those alone until resume() is called.
    @staticmethod
    def wait() -> list[int]: ...
    # Makes one current or future call of wait() return, even if no link or endpoint has results.
    @staticmethod
    def interrupt() -> None: ...
    # Returns this link or endpoint to the poller after its results have been handled. wait() reports it again when it has new
    # results, or after `seconds`. Call wait() or interrupt() afterwards.
    def resume(self, seconds: float, /) -> None: ...
    # Takes a link or endpoint that wait() returned out of the poller.
    def remove(self) -> None: ...

# Computes the XXH3 checksums of groups of byte ranges incrementally.
class Hasher:
    def __init__(self, offsets: _Words, lengths: _Words, ends: _Words, /) -> None: ...
    # Continues hashing until each checksum covers the fraction `done` / `total` of its bytes, and returns the checksums so far.
    def advance(self, memory: _Bytes, done: int, total: int) -> list[int]: ...
    # The number of bytes that remain to be hashed.
    @property
    def num_remaining(self) -> int: ...

# The byte ranges to hash for one KV block's checksum. They are given for block 0, and shift by `stride` bytes per block ID.
class BlockPattern:
    def __init__(self, offsets: _Words, lengths: _Words, stride: int, /) -> None: ...
    # Returns a Hasher that computes one checksum for each of the block IDs in `blocks`.
    def plan(self, blocks: Sequence[int], /) -> Hasher: ...

# Computes checksums of `memory` on the process's native worker threads. Raises RuntimeError if no thread can be started.
class HashWorkers:
    def __init__(self, memory: _Bytes) -> None: ...
    # Runs hasher.advance() on a worker thread. To get the checksums, call hasher.advance(), which finishes any remaining work.
    def start(self, hasher: Hasher, done: int, total: int, /) -> None: ...
    # Stops the hashing. No worker reads the memory afterwards.
    def close(self) -> None: ...

# Returns the CPU seconds that Python threads have spent in the core without the GIL, and the time.monotonic() at which the
# latest inbound batch arrived. Both are recorded from the first call on.
def read_probes() -> tuple[float, float]: ...

# The functions of the submodule `prompts` that all components use. Token IDs are packed as native-endian uint32.
@type_check_only
class TokenHashing:
    def pack_tokens(self, items: list[object], /) -> bytes | None: ...
    def chain_keys(self, root: bytes, tokens: npt.NDArray[np.uint32], block_tokens: int, /) -> list[bytes]: ...
    def chain_hashes(self, parent: int, tokens: npt.NDArray[np.uint32], block_tokens: int, /) -> list[int]: ...

# A fake queue pair that moves no payload, for measuring the RDMA path's CPU cost without a device (verbs_noop.hpp). Functions
# that take a pyverbs QP accept it too, and then accept any object as an MR.
class NoopPair:
    def __init__(self, ring_fd: int, fifo_fd: int, send_depth: int, max_sges: int, mailbox: _Bytes | None) -> None: ...
    @property
    def posted_bytes(self) -> int: ...
    # Returns the number of RDMA memory windows that the process has allocated from the fake (no-op) verbs provider.
    @staticmethod
    def count_windows() -> int: ...

# The MRs of a region of host memory on one device. Rails that are given the table see each later replacement.
class PieceTable:
    # Each piece is (offset, size, address, lkey, rkey, address of its ibv_mr). Both starts and ends must ascend.
    def replace(self, pieces: Sequence[tuple[int, int, int, int, int, int]], /) -> None: ...
    # Returns the lkeys that were in the table when a transfer began that has outlasted a replacement.
    def list_held_keys(self) -> list[int]: ...

# An outgoing RDMA connection to one peer, over one or more connected pyverbs queue pairs (rails). The caller must keep each queue
# pair open until gone_rails() reports that the link has stopped using it.
class VerbsLink(Link):
    # Adds the connected queue pair `pair` to the link, and returns its rail ID.
    #   sock_fd: The socket on which the handshake took place.
    #   local_keys: The lkey or PieceTable of each local region, or for GPU memory its ranges with their lkeys.
    #   mailbox: (address, rkey, number of slots) of the peer's buffer in which this end reports completed writes.
    def add_rail(
        self,
        sock_fd: int,
        pair: object,
        local_keys: list[int | _Ranges | PieceTable],
        mailbox: tuple[int, int, int],
    ) -> int: ...
    # Returns the queue pairs (rails) that the link has stopped using since the previous call, each as (rail ID, ibv_wc_status of
    # its first failed work request or 0).
    def gone_rails(self) -> list[tuple[int, int]]: ...
    # Returns the bytes that each queue pair (rail) has transferred since the previous call, by rail ID. A rail that gone_rails()
    # has reported transfers no more.
    def carried(self) -> dict[int, int]: ...
    # Returns the seconds for which each queue pair (rail) has had work requests outstanding since the previous call, by rail ID.
    def busy_seconds(self) -> dict[int, float]: ...
    # Returns the IDs of the rails whose work requests have gone unacknowledged for unusually long. A new stall ends poll().
    def stalled_rails(self) -> list[int]: ...
    # Limits the bytes in flight on each queue pair, and the work requests per ibv_post_send call. If `max_chain` is 0, each
    # scheduled part of a transfer is posted in one call.
    def set_limits(self, max_bytes: int, max_chain: int, /) -> None: ...
    # These two methods take a queue pair (rail) out of use. fail_rail() treats it as broken at once, whereas drain_rail() lets
    # its transfers in flight complete first.
    def fail_rail(self, rail: int, /) -> None: ...
    def drain_rail(self, rail: int, /) -> None: ...
    @property
    def rails(self) -> int: ...

def connect_verbs(endpoint: Endpoint) -> VerbsLink: ...

# Adds a region that only an RDMA device can address, and returns its ID. Outgoing links other than RDMA must not use it.
def register_iova(endpoint: Endpoint, iova: int, size: int) -> int: ...

# Adds a queue pair (rail) to the inbound `link`, or to a new link if that is 0, and returns (link ID, rail ID). Raises ValueError
# if the link has ended. `regions` has each region's pyverbs MR or PieceTable, or for GPU memory its writable ranges and rkeys.
# `mailbox` is the buffer of 128-byte slots in which the sender reports completed writes. Both, and the queue pair, must stay
# valid while served_rails() lists the rail. `key_policy` is (whether to hand out the MRs' own rkeys instead of binding memory
# windows, windows to preallocate, windows per transfer); see KeyPolicy in verbs.hpp.
def serve_verbs(
    endpoint: Endpoint,
    link: int,
    sock_fd: int,
    pair: object,
    regions: list[object],
    mailbox: _Bytes,
    key_policy: tuple[bool, int, int] = ...,
) -> tuple[int, int]: ...

# Returns the (offset, length) of each RDMA memory window that a receiver would bind to let a sender write these byte ranges.
def plan_key_ranges(
    offsets: _Words, lengths: _Words, max_count: int, stride: int = 0, num_copies: int = 1, pieces: int | PieceTable = 0
) -> list[tuple[int, int]]: ...

# Moves an initialized queue pair to the ready-to-send state without holding the GIL. `gid` is the peer's, and `fields` have
# the names of ibv_qp_attr, ibv_ah_attr and ibv_global_route. Raises OSError.
def connect_pair(pair: object, gid: bytes, /, **fields: int) -> None: ...

# Probes a connected, unused queue pair by writing `page` (address, length, lkey) to `place` (address, rkey). Returns
# the ibv_wc_status, or raises OSError on timeout.
def try_pair(pair: object, seconds: float, page: tuple[int, int, int], place: tuple[int, int]) -> int: ...
def end_served_rail(endpoint: Endpoint, link: int, rail: int, /) -> None: ...
def served_rails(endpoint: Endpoint, link: int) -> list[int]: ...

# Builds chains of RDMA WRITE work requests, of up to 1024 pages each, as a real link does but without a device. Returns False if
# a page is outside `ranges`.
#   memory, key: The base address of the local offsets, and that memory's lkey or its ranges with their lkeys.
#   ranges: (offset, size, address, rkey) of each writable range.
#   elements: Maximum scatter/gather elements per work request.
#   post_send: Address of a C function with the signature of ibv_post_send, or 0 to discard the chains.
def post_writes(
    memory: int,
    key: int | _Ranges,
    ranges: _Ranges,
    elements: int,
    local_offsets: _Words,
    remote_offsets: _Words,
    lengths: _Words,
    post_send: int = 0,
) -> bool: ...
