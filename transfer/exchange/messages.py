"""The hand-off messages of engine ranks and sidecars. They are also the events of the sidecar's state machines. Pure (no I/O).

A message is a MessagePack map with an explicit tag. Never reuse a tag or rename a field; receivers ignore unknown fields.

An *offer* is a prompt's KV on one prefill rank. A *position* is an index into an offer's blocks, which list one KV cache group
after another.

A *view* is a set of KV cache arrays that GPU-to-GPU transfers address as one pool of blocks. An ordinary cache is view 0. If a
user of the Python ``Client`` registers several cache groups, each array shape in each group is a view, numbered from 1.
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
"""The maximum length of a hand-off name that a client supplies. On the wire, escapes and suffixes may make it longer."""
MAX_DETAIL = 512

Count: TypeAlias = Annotated[int, Meta(ge=0, le=MAX_BLOCKS)]
Seconds: TypeAlias = Annotated[float, Meta(ge=0, le=1e12)]
Detail: TypeAlias = Annotated[str, Meta(max_length=MAX_DETAIL)]


class Message(Struct, frozen=True, omit_defaults=True, tag_field="t"):
    """The base of all messages."""


# --- Messages between sidecars ---


class Kind(IntEnum):
    """Whether a hand-off is between vLLM engines or between users of the Python ``Client``. :mod:`.kinds` has the rules."""

    VLLM = 0
    """A hand-off between vLLM engines.

    Both sides send a digest, which must match to show that they mean the same KV. Each decode rank's request states how many
    ranks will read that KV.
    """
    CLIENT = 1
    """Between two users of the Python ``Client``, such as SGLang.

    Each hand-off name is used only once, and the sender states how many decode ranks will read the KV.
    """


class Action(IntEnum):
    """What a request asks of a prefill rank. :mod:`.actions` has a type for each."""

    SEND = 0
    """Write KV into the destination blocks that come with the request."""
    WATCH = 1
    """Respond whenever the prefill rank can supply more blocks. The last response comes once they reach ``Request.end_block``."""
    AWAIT_START = 2
    """Respond once the prompt's prefill has started. Cancelling this request, unlike any other, does not end the hand-off."""
    NOTIFY = 3
    DECLINE = 4
    RENEW = 5
    RETURN = 6
    """Report that the decode rank has finished reading the prefill rank's blocks by NIXL."""
    FINISH = 7
    """Report that a decode rank needs no more KV of any cache group.

    The response carries the metadata that the prefill rank has attached to the prompt.
    """


class Loan(Struct, frozen=True, omit_defaults=True):
    """Lets a decode rank read its tokens [first, end) from ``blocks`` of the prefill rank's cache, by NIXL.

    The prefill rank may reuse the blocks at any time. The KV is thus valid only once the decode rank has sent :class:`Returned`,
    and the prefill sidecar has responded with success.

    Attributes:
        token: The ID of the prefill rank's cache, which changes when that rank restarts.
        description: The NIXL metadata of that cache. It is sent only with the test transfer that verifies the path.
        source: The prefill rank's index in ``Fill.sources``.
        is_by_token: Whether the two ranks' block sizes differ, so that parts of blocks are read. Both caches are then addressed
            in token-major order (``formats.order_by_token``).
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
    """A decode rank's request to one prefill rank, usually for a prompt's KV.

    A prompt that is staged through host memory may be requested in several *segments*. A *packed* request lists ``pieces``, which
    are some heads of a layer, instead of whole blocks. :class:`kvferry.control.HandOver` documents the fields that both classes
    have.

    Attributes:
        local_rank: Selects the sending rank of a Python ``Client``. It is None between vLLM engines, which use ``rank``,
            ``dp_rank`` and ``part``.
        block_tokens: The decode rank's block size.
        num_blocks: The decode rank's block count for the whole prompt, or 0 in a packed request.
        num_cached: How many of those blocks the decode rank already has.
        number: The index of the segment that this request asks for.
        num_segments: The approximate number of segments, or 0 if the decode rank receives straight into its cache.
        first_block: The index, among the decode rank's blocks of the prompt, of the first destination block.
        end_block: The number of leading blocks that a WATCH request waits for, or that contain a packed request's pieces. 0
            stands for the whole prompt.
        lead: The address of the sidecar of prefill rank 0. Earlier releases serve WATCH requests only there.
        seconds: The timeout of this request.
        trace: W3C trace headers.
        path: RDMA or NIXL for a GPU-to-GPU transfer, and otherwise STAGED.
        transfer_seconds: The timeout of each GPU-to-GPU transfer that serves this request.
        is_probe: Whether to send a known test pattern, which verifies a GPU-to-GPU path, instead of a prompt's KV.
        token: The ID that the prefill rank's cache had during that test. A different ID shows that the rank has restarted.
        detail: Why the decode rank receives through host memory although it is configured for a GPU-to-GPU path.
        segment_blocks: If set, the request spans several segments of this many blocks, which the sender stages one at a time.
        view: The index of the set of cache arrays that holds the destination blocks. Unless it is 0, those blocks receive the
            last blocks of the sender's block table for that cache group.
        end_token: If set, a packed request's pieces lie in this many leading tokens of the full-attention cache groups.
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
        """Whether the request is from vLLM or a Python ``Client``.

        This is derived from ``local_rank``, because the messages of earlier releases have no field for it.
        """
        return Kind.VLLM if self.local_rank is None else Kind.CLIENT


class Call(Message, frozen=True, tag=2):
    """Carries a request from one sidecar to another.

    ``grant`` names the destination blocks. ``pool`` has the receiver's address, layout and model fingerprint. It is encoded
    separately, so that it needs to be decoded only once per peer.
    """

    id: int
    request: Request
    grant: Grant | None = None
    pool: Annotated[bytes, Meta(max_length=1 << 16)] = b""


class Answer(Message, frozen=True, tag=3):
    """The response to a decode rank's request for KV.

    It is either the final outcome, or a progress update for a request that subscribes to the prefill's progress (WATCH).

    Attributes:
        promised: None in the final response. In a progress update, the number of missing blocks per KV cache group that the
            decode rank may now request. A decode rank with a different sharding instead gets the number of computed tokens.
        split_tokens: The token at which the prefill instance stops, if the decode instance computes the rest of the prompt.
        loan: The blocks to read by NIXL. ``promised`` is then an empty tuple, because a final response follows.
        tokens: Cache IDs, not prompt tokens. A test transfer returns one for each prefill rank, and later requests repeat it so
            that a restart of that rank is detected.
        may_retry: Whether only the GPU-to-GPU path has failed, so that every prefill rank still has the KV for a retry.
        blames_path: Whether a GPU-to-GPU transfer has failed or stalled. ``may_retry`` implies that.
        allows_offset: Whether later requests may list only the blocks to fill, instead of the block table from the start of the
            prompt. It is set in responses to WATCH requests and test transfers, and requires equal block sizes.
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
    """Aborts a request to another sidecar (:class:`Call`), or a rank's receive operation (:class:`Fill`).

    An aborted receive operation still gets its response, once no peer can write its destination blocks.
    """

    id: int


class Ping(Message, frozen=True, tag=5):
    """Shows that a sidecar is not frozen."""


Reply: TypeAlias = Callable[[Answer], None]
Submit: TypeAlias = Callable[[Request, Ticket | None, Reply], Callable[[], object]]
"""Starts a request and returns the function that cancels it. That function and the reply callback may be called on any thread."""


# --- Messages from an engine rank to its sidecar ---


class Hello(Message, frozen=True, tag=10):
    """An engine rank's first message to its sidecar. ``attachment`` is the ID of the rank's session with that sidecar.

    ``max_staged`` is the most blocks that the sidecar may ask the rank to copy to host memory in one :class:`Stage` message.
    """

    attachment: int
    max_staged: Count = 0


class Offer(Message, frozen=True, tag=11):
    """Tells the sidecar that a prompt's prefill has started on this rank, so that decode ranks may request its KV.

    Attributes:
        key: The ID by which later messages on this connection refer to the offer.
        lengths: The number of blocks in each KV cache group.
        has_all_tokens: Whether the blocks are one list that starts at token 0. Decode ranks with another block size need that.
        keep_seconds: How long the computed KV is kept for decode ranks, unless they ask for more time. 0 means indefinitely.
        num_readers: How many decode ranks will read the KV. Only a Python ``Client`` sets it; in vLLM, each request states it.
        is_reusable: Whether a request that arrives after the hand-off has succeeded may wait for the next offer of this name.
        is_repeat: Whether the engine has offered this prompt before, and has preempted its prefill since.
        needs_pieces: Whether requests must list parts of blocks (``Request.pieces``) instead of whole blocks. GPU-to-GPU requests
            for a single cache group are exempt.
        packing_obstacle: If set, the reason why requests for parts of blocks are refused.
        detail: Why this rank sends in a slower way than configured. It is added to the transfer reports.
        awaits_metadata: Whether the sidecar delays the hand-off's last response until the rank has sent ``Pages.metadata``.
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
        """Whether the KV is from vLLM or a Python ``Client``.

        This is derived from ``num_readers``, because the messages of earlier releases have no field for it.
        """
        return Kind.CLIENT if self.num_readers else Kind.VLLM


class PageState(IntEnum):
    """Whether and where the prefill sidecar can read one block of a prompt's KV.

    In every state but UNKNOWN, the block is available or will become so without the engine scheduling another prefill step.
    """

    UNKNOWN = 0
    DOWNLOADING = 1
    READY = 2
    """The block can be read in the sidecar's shared memory."""
    COMPUTING = 3
    """The block is being computed in shared memory. The layers that :class:`Layers` has reported can be read."""
    ON_DEMAND = 4
    """The rank copies the block from its GPU to host memory when the sidecar asks for that with :class:`Stage`."""
    ON_DEVICE = 5
    """The sidecar can send the block from GPU memory by GPUDirect. If that fails, it has the rank copy it to host memory."""


class Pages(Message, frozen=True, tag=12):
    """Tells the sidecar where it can read ``count`` of a prompt's blocks, from index ``first`` on.

    Attributes:
        state: The blocks' new state. ON_DEMAND (copied from the GPU on request) never overrides a state that was reported
            earlier.
        is_leased: Whether ``blocks`` are staging slots in host memory, which the rank must keep until the sidecar sends
            :class:`Drained` or :class:`Released`.
        end_token: The number of leading tokens that have been computed in all full-attention cache groups.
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
    """Tells the sidecar how many leading layers are complete in those blocks of a prompt that are still being computed."""

    key: int
    count: Count


class Staged(Message, frozen=True, tag=14):
    """Tells the sidecar which host staging slots hold the blocks that it requested with :class:`Stage`.

    If the copy from the GPU fails, the rank sends :class:`Withdraw` instead.
    """

    job: int
    slots: tuple[int, ...]


class Withdraw(Message, frozen=True, tag=15):
    """Tells the sidecar that a prompt's KV is no longer available, which fails the decode ranks' requests for it.

    ``may_return`` means that the prefill was preempted and may run again. Later requests then wait for the recomputed KV instead
    of failing, provided that no decode rank had requested the KV before the preemption.
    """

    key: int
    error: KvferryError | None = None
    may_return: bool = False


class WithdrawName(Message, frozen=True, tag=16):
    """Fails all present and future requests for a Python ``Client``'s hand-off, even if its KV has not been announced yet."""

    name: RequestId


class Expect(Message, frozen=True, tag=17):
    """Asks the sidecar to send this prefill rank :class:`Expected` once a decode rank has requested hand-off ``name``."""

    name: RequestId


class Fill(Message, frozen=True, tag=18):
    """Asks the decode sidecar to fetch KV by sending each request to the prefill sidecar at its HOST:PORT.

    If ``receive`` is set, the sidecar first opens a grant, which permits peers to write the destination blocks, and attaches it
    to the requests.

    Attributes:
        num_bytes: If set, the number of bytes that the prefill ranks must send in total.
        is_first: Whether the engine's other ranks send their own ``Fill`` for this prompt at the same time, so that the sidecar
            can handle them together.
        reports_grant: Whether to tell the rank the grant's ID, in an :class:`Opened` message.
        path: RDMA means that peers write straight into the rank's GPU cache. NIXL means that the rank reads the KV itself, and
            needs no grant.
        reports_progress: Whether to report partial progress in :class:`Arrived` messages. A sidecar may ignore this.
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
    """Tells the sidecar on which GPU-to-GPU ``paths`` peers can read a set of the rank's KV cache arrays.

    Attributes:
        token: An ID that differs for each cache, so that a peer notices a restart.
        spare: The block that holds the test pattern with which peers verify a path.
        description: The metadata that a peer needs to read the arrays by NIXL. Sidecars do not parse it.
        view: The index of this set of arrays. An ordinary cache has only view 0.
        group: The KV cache group whose block table addresses the arrays.
        layout: The layout of the arrays as JSON. It is not needed for view 0, which has the layout of the rank's pool.
    """

    token: int
    paths: tuple[DevicePath, ...]
    spare: int
    description: bytes = b""
    view: Count = 0
    group: Count = 0
    layout: str = ""


class Resident(Message, frozen=True, tag=20):
    """Tells the sidecar which ``blocks`` of the GPU cache hold a prompt's computed KV, from the prompt's block ``first`` on.

    An empty ``blocks`` means that GPU-to-GPU transfers cannot read this prompt. With several KV cache groups, ``blocks``
    describes group 0, and the prompt's last message lists the other groups' blocks in ``other_groups``.
    """

    key: int
    first: Count
    blocks: tuple[int, ...] = ()
    other_groups: tuple[tuple[int, ...], ...] = ()


class HeldLoad(Struct, frozen=True):
    """A failed KV load whose GPU blocks cannot be reused yet, because ``peer`` may still write to them directly."""

    name: RequestId
    num_blocks: int
    peer: str
    why: str


class Holds(Message, frozen=True, tag=21):
    """Lists a decode rank's failed KV loads whose blocks cannot be reused yet, as a GPU-to-GPU write may still arrive."""

    loads: tuple[HeldLoad, ...]


FromRank: TypeAlias = (
    Offer | Pages | Layers | Staged | Withdraw | WithdrawName | Expect | Fill | Cancel | Exposed | Resident | Holds
)


# --- Messages from a sidecar to its engine rank ---


class Stage(Message, frozen=True, tag=30):
    """Asks the rank to copy some of a prompt's blocks from its GPU to staging slots in host memory.

    Attributes:
        runs: The [first, end) ranges of the prompt's blocks to copy.
        pieces: If set, the rank packs these parts of blocks into consecutive slots, and ``runs`` selects among those slots.
        is_computed: Whether the rank has already reported the tokens of ``pieces`` as computed, so that the copy need not wait
            for a kernel.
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
    """Tells the prefill rank to free the host-memory copy of a range of blocks, because every decode rank has received it.

    ``first`` identifies the range by the index of its first block in the prompt.
    """

    key: int
    first: int


class Watched(Message, frozen=True, tag=33):
    """Tells the prefill rank that a transfer waits for this prompt, so that it reports each ready layer or block at once.

    ``unwanted`` has the [first, end) ranges of blocks that the decode ranks already have, and that need not be staged.
    """

    key: int
    unwanted: tuple[tuple[int, int], ...] = ()


class Released(Message, frozen=True, tag=34):
    """Tells the prefill rank that a hand-off has ended, and that no transfer reads its blocks or staging slots any more.

    ``is_direct`` says whether all transfers went from GPU to GPU, and is None if there was no transfer.
    """

    key: int
    reports: tuple[HandoffReport, ...] = ()
    error: KvferryError | None = None
    is_direct: bool | None = None


class Expected(Message, frozen=True, tag=35):
    """Tells a prefill rank that a decode rank has requested the hand-off ``name``, in response to :class:`Expect`.

    ``note`` has the opaque bytes that came with the first request. ``error`` is set instead if the hand-off has already ended.
    """

    name: RequestId
    note: bytes = b""
    error: KvferryError | None = None


class Opened(Message, frozen=True, tag=36):
    """Tells the decode rank which write permission (grant) the sidecar has opened for its receive operation ``id``."""

    id: int
    grant: GrantId
    epoch: Epoch


class Arrived(Message, frozen=True, tag=37):
    """Tells the decode rank that the KV before ``end_token`` has arrived. It is unverified until the final :class:`Answer`."""

    id: int
    end_token: int


ToRank: TypeAlias = Stage | Unstage | Drained | Watched | Released | Expected | Opened | Arrived | Answer
