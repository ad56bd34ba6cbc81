# Type stubs for the compiled core. Tests check that its common API matches the fallback's. The limit_* functions are
# benchmark baselines, documented in baselines.hpp.

from abc import ABCMeta
from collections.abc import Callable, Sequence
from typing import TypeAlias, TypeVar

import numpy as np
import numpy.typing as npt

from kvferry.transfer.native.fallback import Doorbell as Doorbell
from kvferry.transfer.native.fallback import Endpoint as Endpoint
from kvferry.transfer.native.fallback import Link as Link
from kvferry.transfer.native.fallback import checksums as checksums  # Absent if built without xxhash.h.
from kvferry.transfer.native.fallback import copy as copy
from kvferry.transfer.native.fallback import create_doorbell as create_doorbell
from kvferry.transfer.native.fallback import create_ring as create_ring

_Argument = TypeVar("_Argument")
_Result = TypeVar("_Result")
_Bytes: TypeAlias = npt.NDArray[np.uint8]
_Words: TypeAlias = npt.NDArray[np.uint64]
_Ranges: TypeAlias = list[tuple[int, int, int, int]]  # Each entry is (offset, size, address, key), in ascending order

def limit_copy(
    dst: _Bytes, src: _Bytes, dst_offsets: _Words, src_offsets: _Words, lengths: _Words, threads: int, streamed: bool
) -> None: ...
def limit_send(fd: int, memory: _Bytes, offsets: _Words, lengths: _Words) -> None: ...
def limit_receive(fd: int, memory: _Bytes, offsets: _Words, lengths: _Words) -> None: ...

# Returns `checksums` of the source, and copies the extents that they cover. It needs xxhash.h, and AVX2 on x86-64.
# Arguments: dst, src, dst_offsets, src_offsets, lengths, ends.
copy_and_hash: Callable[[_Bytes, _Bytes, _Words, _Words, _Words, _Words], list[int]] | None

# Like Endpoint.open_window, for `num_copies` copies of the extents that are `stride` bytes apart and do not interleave.
def open_strided_window(
    endpoint: Endpoint, window: int, epoch: int, region: int, offsets: _Words, lengths: _Words, stride: int, num_copies: int, /
) -> None: ...

# Opens a window on the entries of `table` from `first` on, in a pool of `num_planes` planes in which a block is one run. Returns
# False, and opens nothing, if an argument is invalid.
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

# The runs of `length` bytes that copy a block. A pool is its number of blocks, their stride, and the runs' offsets in block 0.
class BlockRuns:
    def __init__(self, source: tuple[int, int, list[int]], target: tuple[int, int, list[int]], length: int, /) -> None: ...
    # Returns the source offsets, target offsets and lengths for the entries [first, end) of two tables, as int64. Returns None
    # unless both are lists or tuples that have such entries, and those are ints within their pools.
    def place(
        self, source: Sequence[int], target: Sequence[int], first: int, end: int, /
    ) -> tuple[bytes, bytes, bytes] | None: ...

# Like socket.send and socket.recv of up to 64 KiB on a non-blocking socket, but they keep the GIL.
def send_now(fd: int, data: bytes, flags: int) -> int: ...
def receive_now(fd: int) -> bytes: ...

# Returns function(argument). The RDMA writes, notes and background checksums that it requests start together when it ends, or
# earlier if it makes a blocking call to the core. It must not wait for them in any other way.
def call_batched(function: Callable[[_Argument], _Result], argument: _Argument) -> _Result: ...

# Lets the process's poller drive a link or an endpoint. While the poller holds the source, its poll(0) or events(0) returns
# its results. Nothing else may poll it until remove().
class Polled:
    def __init__(self, source: Link | Endpoint, /) -> None: ...
    @property
    def key(self) -> int: ...
    # Drives the sources until some have results or have timed out, holds those, and returns their keys.
    @staticmethod
    def wait() -> list[int]: ...
    # Makes one current or future wait() return, even without keys.
    @staticmethod
    def interrupt() -> None: ...
    # Lets the poller drive a link or endpoint that wait() returned again, with a timeout of `seconds`. Call wait() or interrupt()
    # afterwards.
    def resume(self, seconds: float, /) -> None: ...
    # Takes a link or endpoint that wait() returned out of the poller.
    def remove(self) -> None: ...

# Computes the result of checksums() in steps. Absent if built without xxhash.h.
class Hasher:
    def __init__(self, offsets: _Words, lengths: _Words, ends: _Words, /) -> None: ...
    # Extends each checksum to the first `done` of `total` equal parts of its bytes, and returns the checksums so far.
    def advance(self, memory: _Bytes, done: int, total: int) -> list[int]: ...
    # The bytes that have not been hashed.
    @property
    def num_remaining(self) -> int: ...

# The extents that a checksum covers in block 0 of a pool, whose blocks are `stride` bytes apart.
class BlockPattern:
    def __init__(self, offsets: _Words, lengths: _Words, stride: int, /) -> None: ...
    # Returns a hasher with one checksum for each block.
    def plan(self, blocks: Sequence[int], /) -> Hasher: ...

# Advances hashers over `memory` on the process's worker threads. Raises RuntimeError if no thread can be started.
class HashWorkers:
    def __init__(self, memory: _Bytes) -> None: ...
    # Starts Hasher.advance() in the background. A later call of that method does whatever is left.
    def start(self, hasher: Hasher, done: int, total: int, /) -> None: ...
    # Stops the hashing. No worker reads the memory afterwards.
    def close(self) -> None: ...

# Returns the CPU seconds that Python threads have spent in the core without the GIL, and the time.monotonic() at which the
# latest inbound batch arrived. Both are recorded from the first call on.
def read_probes() -> tuple[float, float]: ...

# `prompts.Prompt`. It holds the buffers of its three texts until it is deleted. Hashes and sizes are packed as native uint64.
class Prompt:
    first_index: int
    is_text: bool
    def __init__(
        self,
        seed: int,
        tools: bytes | memoryview,
        system: bytes | memoryview,
        content: object,
        has_messages: bool,
        drops_billing: bool,
        /,
    ) -> None: ...
    def pack_hashes(self) -> bytes: ...
    def pack_sizes(self) -> bytes: ...
    def continue_from(self, hashes: list[int], sizes: list[int], /) -> None: ...

_Prompt: TypeAlias = Prompt

class _PromptIndex:
    def __init__(self, max_hashes: int, /) -> None: ...
    def __len__(self) -> int: ...
    # `PromptMemory.add` in router/misses/memory.py names the results.
    def add(
        self, prompt: Prompt, tenant: object, variant: object, instance: object, /
    ) -> tuple[
        int, int, int, int, tuple[int, int, bool, int, int], tuple[int, bool] | None, int | None, tuple[int, int] | None
    ]: ...
    def pack_journal(self) -> bytes: ...
    # Returns the ID of the visit. Raises ValueError.
    def replay(self, journal: bytes, /) -> int: ...

# The submodule `prompts`, which is documented in the headers in prompts/. Tokens are native uint32.
class _Prompts:
    Prompt: type[_Prompt]
    PromptIndex: type[_PromptIndex]
    def normalize(self, text: memoryview, max_members: int) -> list[tuple[int, int, int, int, int]]: ...
    def drop_members(self, text: memoryview, name: str, through: tuple[str, ...]) -> int: ...
    def outline(self, text: memoryview, through: tuple[str, ...], kept: tuple[str, ...], max_bytes: int, /) -> bytes | None: ...
    def find_item(self, array: bytes | memoryview, offset: int, /) -> int: ...
    def find_bulk(
        self, text: bytes | memoryview, min_bytes: int, entered: tuple[str, ...], skipped: tuple[str, ...], /
    ) -> list[tuple[int, int]]: ...
    def parse_tokens(self, text: bytes | memoryview, /) -> bytes | None: ...
    def pack_tokens(self, items: list[object], /) -> bytes | None: ...
    def chain_keys(self, root: bytes, tokens: npt.NDArray[np.uint32], block_tokens: int, /) -> list[bytes]: ...
    def chain_hashes(self, parent: int, tokens: npt.NDArray[np.uint32], block_tokens: int, /) -> list[int]: ...

prompts: _Prompts

# A queue pair of the no-op provider (verbs_noop.hpp). It is accepted in place of a pyverbs QP, and then any object
# in place of an MR.
class NoopPair:
    def __init__(self, ring_fd: int, fifo_fd: int, send_depth: int, max_sges: int, mailbox: _Bytes | None) -> None: ...
    @property
    def posted_bytes(self) -> int: ...
    # Returns the number of memory windows that the process has allocated from this provider.
    @staticmethod
    def count_windows() -> int: ...

# An RDMA link. Each rail uses a connected pyverbs queue pair, which must stay open until gone_rails() reports the rail.
class VerbsLink(Link, metaclass=ABCMeta):
    # Adds a rail and returns its ID.
    #   sock_fd: The socket on which the handshake took place.
    #   local_keys: The lkey of each local region, or for device memory the ranges of its pieces.
    #   mailbox: (address, rkey, number of slots) of the target's mailbox.
    #   regions: (address, size, rkey, readable) of each region of the target.
    def add_rail(
        self,
        sock_fd: int,
        pair: object,
        local_keys: list[int | _Ranges],
        mailbox: tuple[int, int, int],
        regions: list[tuple[int, int, int, bool]],
    ) -> int: ...
    # Returns (rail ID, ibv_wc_status of its first failed request or 0) for each rail retired since the previous call.
    def gone_rails(self) -> list[tuple[int, int]]: ...
    # Returns the bytes transferred per rail since the previous call. A retired rail transfers no more.
    def carried(self) -> dict[int, int]: ...
    # Returns how long each rail had requests posted since the previous call.
    def busy_seconds(self) -> dict[int, float]: ...
    # Sets the bytes in flight per rail, and the work requests per doorbell (0 for a whole slice).
    def set_limits(self, max_bytes: int, max_chain: int, /) -> None: ...
    # Retires a rail once its slices in flight have completed.
    def fail_rail(self, rail: int, /) -> None: ...
    def drain_rail(self, rail: int, /) -> None: ...
    @property
    def rails(self) -> int: ...

def connect_verbs(endpoint: Endpoint) -> VerbsLink: ...

# Adds a region that only an RDMA device can address, and returns its ID. Outgoing links other than RDMA must not use it.
def register_iova(endpoint: Endpoint, iova: int, size: int) -> int: ...

# Adds a rail to the inbound `link`, or to a new link if that is 0, and returns (link ID, rail ID). `regions` holds the
# local pyverbs MRs by region ID, or for device memory the _Ranges of its writable pieces. `mailbox` consists of 128-byte
# slots. They and the queue pair must stay valid while served_rails() lists the rail. Raises ValueError if the link has ended.
# `key_policy` holds the fields of KeyPolicy in verbs.hpp.
def serve_verbs(
    endpoint: Endpoint,
    link: int,
    sock_fd: int,
    pair: object,
    regions: list[object],
    mailbox: _Bytes,
    key_policy: tuple[bool, int, int] = ...,
) -> tuple[int, int]: ...

# Returns the (offset, length) of each memory window that a target would bind for these extents.
def plan_key_ranges(
    offsets: _Words, lengths: _Words, max_count: int, stride: int = 0, num_copies: int = 1
) -> list[tuple[int, int]]: ...

# Moves an initialized queue pair to the ready-to-send state without holding the GIL. `gid` is the peer's, and `fields` have
# the names of ibv_qp_attr, ibv_ah_attr and ibv_global_route. Raises OSError.
def connect_pair(pair: object, gid: bytes, /, **fields: int) -> None: ...

# Probes a connected, unused queue pair by writing `page` (address, length, lkey) to `place` (address, rkey). Returns
# the ibv_wc_status, or raises OSError on timeout.
def try_pair(pair: object, seconds: float, page: tuple[int, int, int], place: tuple[int, int]) -> int: ...
def end_served_rail(endpoint: Endpoint, link: int, rail: int, /) -> None: ...
def served_rails(endpoint: Endpoint, link: int) -> list[int]: ...

# Builds write chains of up to 1024 pages as VerbsLink does, without a device. Returns False if a page is outside
# `ranges`.
#   memory, key: The base address of the local offsets, and its lkey or the ranges of its pieces.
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

# A thread that relays the router's streams (relay/relay.hpp). The descriptors are those of non-blocking sockets without TLS.
# Both must stay open from add() until remove(). Meanwhile, nothing else may read the engine's or write to the client's.
class Relay:
    # `journal` is whether to hide token IDs, their replacement, and how many first and recent events to keep.
    # With `trail_key`, the last field of each event is removed instead, and its values take the place of the token IDs.
    def add(
        self, engine_fd: int, client_fd: int, journal: tuple[bool, bytes, int, int] | None, trail_key: bytes = b""
    ) -> None: ...
    # Returns the engine's unread bytes, the bytes still to be written to the client's socket, the number of events sent, the
    # seconds since the last one, and the token IDs, first events and recent events.
    def remove(self, engine_fd: int) -> tuple[bytes, bytes, int, float, tuple[bytes, list[bytes], list[bytes]]]: ...
    # Returns the engine descriptors of the streams that wait for remove(). fileno() is readable while there are new ones.
    def take_halted(self) -> list[int]: ...
    def fileno(self) -> int: ...
    def close(self) -> None: ...
