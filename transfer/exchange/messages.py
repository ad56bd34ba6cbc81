"""The messages of the hand-off engine. They are also the events of its state machines. Pure (no I/O).

A message is a MessagePack map with an explicit tag. Never reuse a tag or rename a field; receivers ignore unknown fields.

A *position* is an index into an offer's blocks, which list one KV cache group after another.

A *view* is a set of arrays that a direct path addresses as one pool of blocks. A plain cache is view 0. A ``Client``'s cache
groups have the views from 1 on, one for each shape in each group.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import Annotated, TypeAlias

from msgspec import Meta, Struct

from kvferry.control import Piece, Receive
from kvferry.errors import KvferryError
from kvferry.handoff import Grant, HandoffReport, Ticket
from kvferry.keys import NO_NAMESPACE, Namespace
from kvferry.types import DevicePath, Epoch, GrantId, RequestId

__all__ = [
    "MAX_BLOCKS",
    "MAX_DETAIL",
    "MAX_NAME",
    "Action",
    "Answer",
    "Arrived",
    "Call",
    "Cancel",
    "Drained",
    "Expect",
    "Expected",
    "Exposed",
    "Fill",
    "FromRank",
    "HeldLoad",
    "Hello",
    "Holds",
    "Kind",
    "Layers",
    "Loan",
    "Message",
    "Offer",
    "Opened",
    "PageState",
    "Pages",
    "Ping",
    "Released",
    "Reply",
    "Request",
    "Resident",
    "Returned",
    "Stage",
    "Staged",
    "Submit",
    "ToRank",
    "Unstage",
    "Watched",
    "Withdraw",
    "WithdrawName",
]

MAX_BLOCKS = 1 << 22
MAX_NAME = 1024
"""The maximum length of a name that a rank passes on from its client. Escapes and suffixes may lengthen it."""
MAX_DETAIL = 512

Count: TypeAlias = Annotated[int, Meta(ge=0, le=MAX_BLOCKS)]
Seconds: TypeAlias = Annotated[float, Meta(ge=0, le=1e12)]
Detail: TypeAlias = Annotated[str, Meta(max_length=MAX_DETAIL)]


class Message(Struct, frozen=True, omit_defaults=True, tag_field="t"):
    """The base of all messages."""


# --- between sidecars -----------------------------------------------------------------------------------------------------


class Kind(IntEnum):
    """The protocol of an offer and its requests. :mod:`.kinds` has the rules of each."""

    VLLM = 0
    """Between vLLM engines. A digest identifies the KV, and each request states how many decode ranks will read it."""
    CLIENT = 1
    """Between two ``Client`` objects, as in SGLang. A name is used once, and the sender states the number of readers."""


class Action(IntEnum):
    """What a request asks of a prefill rank. :mod:`.actions` has a type for each."""

    SEND = 0
    """Send KV into the grant of the request's ticket."""
    WATCH = 1
    """Answer whenever the prefill rank can supply more blocks, and for the last time once it can supply up to ``end_block``."""
    AWAIT_START = 2
    """Answer once the prompt is offered. Unlike other requests, cancelling this does not end the hand-off."""
    NOTIFY = 3
    DECLINE = 4
    RENEW = 5
    RETURN = 6
    """Report that the decode rank has finished reading the prefill rank's blocks by NIXL."""
    FINISH = 7
    """Report that a decode rank needs no more KV of any cache group. The answer carries the offer's metadata."""


class Loan(Struct, frozen=True, omit_defaults=True):
    """Lets a decode rank read its tokens [first, end) from ``blocks`` of the prefill rank's cache, by NIXL.

    The lender may reuse the blocks at any time. Only the final answer, which follows :class:`Returned`, confirms that it did not.

    Attributes:
        token: The ID of the lender's cache, from :class:`Exposed`. That cache's ``description`` comes only with a probe.
        source: The lender's index among the sources of the fill.
        is_by_token: Whether parts of blocks must be read in the layouts of ``formats.order_by_token``.
    """

    number: int
    token: int
    blocks: tuple[Count, ...]
    first: int
    end: int
    description: bytes = b""
    source: int = 0
    is_by_token: bool = False


class Returned(Struct, frozen=True, omit_defaults=True):
    """Reports that a decode rank's NIXL read has ended. ``failure`` says why it did not get everything."""

    number: int
    num_bytes: Annotated[int, Meta(ge=0, le=1 << 48)] = 0
    num_pages: Annotated[int, Meta(ge=0, le=1 << 48)] = 0
    failure: Detail = ""


class Request(Message, frozen=True, tag=1):
    """A decode rank's request to one prefill rank. :class:`kvferry.control.HandOver` describes the fields that it shares.

    Attributes:
        local_rank: Selects a ``Client``'s cache. It is None between vLLM engines, which use ``rank``, ``dp_rank`` and ``part``.
        block_tokens: The reader's block size.
        num_blocks: The reader's blocks for the whole prompt, of which it has ``num_cached``. 0 if the hand-off is packed.
        number: The index of this credit among about ``num_segments``, which is 0 if the reader receives in place.
        first_block: The reader's index of the ticket's first block.
        end_block: Where a watch ends, or the leading blocks in which a packed request has its pieces.
            0 stands for the whole offer.
        lead: The sidecar of the engine's rank 0. A released sidecar serves watches only there.
        seconds: The time limit.
        trace: W3C trace headers.
        path: RDMA or NIXL for a transfer from device to device, of which each part may take ``transfer_seconds``.
        is_probe: Whether to send the test pattern instead of a prompt.
        token: The source's token when its test pattern was verified.
        detail: Why the reader stages although it was told to use a direct path.
        segment_blocks: If set, the grant covers several segments of this size, so blocks are staged one segment at a time.
        view: The view to which the ticket's blocks belong. In cache groups, they stand for the last blocks of the sender's table.
        end_token: If set, a packed request has its pieces in this many leading tokens of the groups with full attention.
    """

    name: Annotated[RequestId, Meta(max_length=8 * MAX_NAME)]
    action: Action = Action.SEND
    local_rank: Count | None = None
    rank: Count = 0
    dp_rank: Count = 0
    part: Count = 0
    early: bool = False
    digest: bytes = b""
    weight_version: str = ""
    note: Annotated[bytes, Meta(max_length=1 << 16)] = b""
    reader: Count = 0
    num_readers: Count = 0
    is_redundant: bool = False
    block_tokens: Count = 0
    num_blocks: Count = 0
    num_cached: Count = 0
    num_missing: tuple[Count, ...] = ()
    number: Count = 0
    num_segments: Count = 0
    first_block: Count = 0
    end_block: Count = 0
    pieces: tuple[Piece, ...] = ()
    lead: str = ""
    seconds: Seconds = 30.0
    trace: dict[str, str] | None = None
    path: DevicePath = DevicePath.STAGED
    transfer_seconds: Seconds = 30.0
    is_probe: bool = False
    token: int = 0
    returned: Returned | None = None
    detail: Detail = ""
    segment_blocks: Count = 0
    view: Count = 0
    end_token: Count = 0

    @property
    def kind(self) -> Kind:
        """Whether the request is from vLLM or a ``Client``. It follows from ``local_rank``, as earlier releases expect."""
        return Kind.VLLM if self.local_rank is None else Kind.CLIENT


class Call(Message, frozen=True, tag=2):
    """Carries a request from one sidecar to another.

    Its ticket travels as ``grant`` and the encoded rest, ``pool``, which is decoded once per peer.
    """

    id: int
    request: Request
    grant: Grant | None = None
    pool: Annotated[bytes, Meta(max_length=1 << 16)] = b""


class Answer(Message, frozen=True, tag=3):
    """The response to a request for KV: its final outcome or, for a WATCH request, the blocks that can be supplied so far.

    Attributes:
        promised: If set, the watch goes on. It has the number of leading blocks, among those that the reader lacks in each
            group, that the sender can supply without waiting for anything but its device. For vLLM's packed readers,
            which state no blocks, it has the ``end_token`` of :class:`Pages`.
        split_tokens: The offer's split point.
        loan: Comes with an empty ``promised``, because the call goes on.
        tokens: The token of each source that has served a probe.
        may_retry: Whether only the direct path has failed, so that every source's offer is still open.
        blames_path: Whether a transfer on the direct path has failed or stalled. ``may_retry`` implies that.
        allows_offset: For a watch or probe, whether the reader's grants may start at :attr:`Request.first_block` instead of
            listing the prompt's earlier blocks. That needs equal block sizes.
    """

    id: int = 0
    promised: tuple[Count, ...] | None = None
    reports: tuple[HandoffReport, ...] = ()
    metadata: bytes = b""
    split_tokens: int = 0
    error: KvferryError | None = None
    loan: Loan | None = None
    tokens: tuple[int, ...] = ()
    may_retry: bool = False
    blames_path: bool = False
    allows_offset: bool = False


class Cancel(Message, frozen=True, tag=4):
    """Aborts a :class:`Call` or a :class:`Fill`. The latter is still answered, once no peer can write its blocks."""

    id: int


class Ping(Message, frozen=True, tag=5):
    """Shows that a sidecar is not frozen."""


Reply: TypeAlias = Callable[[Answer], None]
Submit: TypeAlias = Callable[[Request, Ticket | None, Reply], Callable[[], object]]
"""Starts a request and returns the function that cancels it. That function and the reply callback may be called on any thread."""


# --- from a rank to its sidecar -------------------------------------------------------------------------------------------


class Hello(Message, frozen=True, tag=10):
    """A rank's first message, which names its sidecar session.

    ``max_staged`` is the number of blocks that one :class:`Stage` may name.
    """

    attachment: int
    max_staged: Count = 0


class Offer(Message, frozen=True, tag=11):
    """Offers a prompt whose prefill has started.

    Attributes:
        key: Identifies the offer on this channel.
        lengths: The number of blocks in each KV cache group.
        has_all_tokens: Whether the blocks are one list that starts at token 0, as unequal block sizes require.
        keep_seconds: How long the complete offer waits for its readers unless they renew it. 0 means indefinitely.
        num_readers: Set by a ``Client``. vLLM's readers state their number themselves.
        is_reusable: Whether a request that arrives after success waits for the next offer of this name.
        is_repeat: Whether the same request has offered this name before it was preempted.
        needs_pieces: Whether every request must be packed, except a direct one for a view of cache groups.
            ``packing_obstacle`` says why none may be.
        detail: Why sends are slower than configured.
        awaits_metadata: Whether the confirmation that ends the offer waits until :class:`Pages` has brought metadata.
    """

    key: int
    name: RequestId
    lengths: tuple[Count, ...]
    digest: bytes = b""
    weight_version: str = ""
    part: Count = 0
    has_all_tokens: bool = False
    namespace: Namespace = NO_NAMESPACE
    num_tokens: int = 0
    split_tokens: int = 0
    keep_seconds: Seconds = 0.0
    num_readers: Count = 0
    is_reusable: bool = False
    is_repeat: bool = False
    needs_pieces: bool = False
    packing_obstacle: str = ""
    detail: str = ""
    awaits_metadata: bool = False

    @property
    def kind(self) -> Kind:
        """Whether the offer is from vLLM or a ``Client``. It follows from ``num_readers``, as earlier releases expect."""
        return Kind.CLIENT if self.num_readers else Kind.VLLM


class PageState(IntEnum):
    """Where the sidecar can read an offered block. In every state but UNKNOWN, the block needs no further prefill step."""

    UNKNOWN = 0
    DOWNLOADING = 1
    READY = 2
    """The block can be read in the sidecar's shared memory."""
    COMPUTING = 3
    """The block is being computed in shared memory. The layers that :class:`Layers` has reported can be read."""
    ON_DEMAND = 4
    """The rank downloads the block to a staging slot when the sidecar sends :class:`Stage`."""
    ON_DEVICE = 5
    """The block can be read from GPU memory by GPUDirect, and is staged on demand if that fails."""


class Pages(Message, frozen=True, tag=12):
    """Sets the state of ``count`` blocks of an offer, from index ``first`` on. ON_DEMAND replaces only UNKNOWN.

    ``is_leased`` means that ``blocks`` are staging slots, which the rank keeps until :class:`Drained` or :class:`Released`.
    ``end_token`` says that this many leading tokens have been computed in all groups with full attention.
    """

    key: int
    first: Count
    count: Count
    state: PageState
    blocks: tuple[int, ...] = ()
    is_leased: bool = False
    metadata: bytes = b""
    end_token: int = 0


class Layers(Message, frozen=True, tag=13):
    """Reports the number of leading layers that are complete in an offer's COMPUTING blocks."""

    key: int
    count: Count


class Staged(Message, frozen=True, tag=14):
    """The response to :class:`Stage`. If staging fails, the rank withdraws the offer instead."""

    job: int
    slots: tuple[int, ...]


class Withdraw(Message, frozen=True, tag=15):
    """Ends an offer and fails its readers.

    With ``may_return`` and no readers so far, later readers wait until the preempted prefill offers the prompt again.
    """

    key: int
    error: KvferryError | None = None
    may_return: bool = False


class WithdrawName(Message, frozen=True, tag=16):
    """Fails the present and future readers of a ``Client``'s hand-off, whether or not it has been offered."""

    name: RequestId


class Expect(Message, frozen=True, tag=17):
    """Asks the sidecar to send :class:`Expected` once a reader has asked for ``name``."""

    name: RequestId


class Fill(Message, frozen=True, tag=18):
    """Asks the decode sidecar to fetch KV by sending each request to the prefill sidecar at its HOST:PORT.

    If ``receive`` is set, the sidecar first opens a grant on the destination blocks, and attaches its ticket to the requests.

    Attributes:
        num_bytes: If set, what the sources must send in total.
        is_first: Whether the engine's other ranks post their fills for this request at the same time.
        reports_grant: Whether to respond with :class:`Opened`.
        path: With RDMA, the blocks are those of the rank's exported cache. With NIXL, the rank reads loans and needs no grant.
        reports_progress: Whether to send :class:`Arrived`. A sidecar may ignore this.
    """

    id: int
    sources: tuple[tuple[str, Request], ...]
    receive: Receive | None = None
    num_bytes: int = 0
    is_first: bool = False
    reports_grant: bool = False
    path: DevicePath = DevicePath.STAGED
    reports_progress: bool = False


class Exposed(Message, frozen=True, tag=19):
    """Says on which direct ``paths`` peers can read a ``view`` of the rank's cache.

    Attributes:
        token: Differs for each cache, so that a peer notices a restart.
        spare: The block that holds the test pattern.
        description: What a NIXL reader needs. Sidecars do not parse it.
        group: The cache group whose block table the view uses.
        layout: That of the view, as JSON, unless it is view 0.
    """

    token: int
    paths: tuple[DevicePath, ...]
    spare: int
    description: bytes = b""
    view: Count = 0
    group: Count = 0
    layout: str = ""


class Resident(Message, frozen=True, tag=20):
    """Reports that an offer's blocks from index ``first`` on are computed, and which ``blocks`` of the device cache hold them.

    Empty ``blocks`` mean that no direct path can read them. With cache groups, the last message also has the block tables of all
    ``other_groups``.
    """

    key: int
    first: Count
    blocks: tuple[int, ...] = ()
    other_groups: tuple[tuple[int, ...], ...] = ()


class HeldLoad(Struct, frozen=True):
    """A failed load whose blocks a direct transfer from ``peer`` may still write."""

    name: RequestId
    num_blocks: int
    peer: str
    why: str


class Holds(Message, frozen=True, tag=21):
    """Lists the rank's failed loads whose blocks cannot be reused yet, because a direct transfer may still write them."""

    loads: tuple[HeldLoad, ...]


FromRank: TypeAlias = (
    Offer | Pages | Layers | Staged | Withdraw | WithdrawName | Expect | Fill | Cancel | Exposed | Resident | Holds
)


# --- from a sidecar to its rank -------------------------------------------------------------------------------------------


class Stage(Message, frozen=True, tag=30):
    """Asks the rank to download the [first, end) ``runs`` of an offer's blocks to staging slots.

    With ``pieces``, the run counts the slots into which those are packed.

    ``is_computed`` means that the pieces lie before the ``end_token`` of :class:`Pages`, and so wait for no kernel.
    """

    key: int
    job: int
    runs: tuple[tuple[int, int], ...]
    pieces: tuple[Piece, ...] = ()
    is_computed: bool = False


class Unstage(Message, frozen=True, tag=31):
    """Tells the rank to free the staging slots of a :class:`Stage`, which no transfer reads any more."""

    key: int
    job: int


class Drained(Message, frozen=True, tag=32):
    """Tells the rank to free the prefetched slots that begin at the offer's block ``first``, which every reader has received."""

    key: int
    first: int


class Watched(Message, frozen=True, tag=33):
    """Tells the rank that a transfer waits for this offer, so that it reports each layer and download without delay.

    The readers already have the [first, end) runs of positions in ``unwanted``.
    """

    key: int
    unwanted: tuple[tuple[int, int], ...] = ()


class Released(Message, frozen=True, tag=34):
    """The offer has ended, and no transfer reads its blocks or slots. ``is_direct`` is None if it had no transfer."""

    key: int
    reports: tuple[HandoffReport, ...] = ()
    error: KvferryError | None = None
    is_direct: bool | None = None


class Expected(Message, frozen=True, tag=35):
    """The response to :class:`Expect`: the note in the first request for ``name``, or the error that ended the hand-off."""

    name: RequestId
    note: bytes = b""
    error: KvferryError | None = None


class Opened(Message, frozen=True, tag=36):
    """Tells the rank which grant the sidecar has opened for a :class:`Fill`."""

    id: int
    grant: GrantId
    epoch: Epoch


class Arrived(Message, frozen=True, tag=37):
    """Tells the decode rank that the KV before ``end_token`` has arrived. It is unverified until the final :class:`Answer`."""

    id: int
    end_token: int


ToRank: TypeAlias = Stage | Unstage | Drained | Watched | Released | Expected | Opened | Arrived | Answer
