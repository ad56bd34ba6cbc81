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
from typing import Annotated, Any, TypeAlias, TypeVar

from msgspec import Meta, Struct

from kvferry.control import Piece, Receive
from kvferry.errors import KvferryError
from kvferry.handoff import Grant, HandoffReport, Ticket
from kvferry.keys import NO_NAMESPACE, Namespace
from kvferry.types import DevicePath, RequestId

MAX_BLOCKS = 1 << 22
MAX_NAME = 1024
"""The maximum length of a hand-off name that a client supplies. On the wire, escapes and suffixes may make it longer."""
MAX_DETAIL = 512

Count: TypeAlias = Annotated[int, Meta(ge=0, le=MAX_BLOCKS)]
Seconds: TypeAlias = Annotated[float, Meta(ge=0, le=1e12)]
Detail: TypeAlias = Annotated[str, Meta(max_length=MAX_DETAIL)]
Note: TypeAlias = Annotated[bytes, Meta(max_length=1 << 16)]


class Message(Struct, frozen=True, omit_defaults=True, tag_field="t"):
    """The base of all messages."""


# --- Messages between sidecars ---


class Loan(Struct, frozen=True, omit_defaults=True):
    """Lets a decode rank read the KV of tokens [first, end) from ``blocks`` of the prefill rank's cache, by NIXL.

    The prefill rank may reuse the blocks at any time. After reading, the decode rank must therefore send :class:`Return`, and
    may use the KV only if the prefill sidecar responds with success.

    Attributes:
        token: The ID of the prefill rank's cache, which changes when that rank restarts.
        description: The NIXL metadata of that cache. It is sent only with the test transfer that checks that NIXL works.
        source: The index of this prefill rank among those that the decode rank fetches from (``Fill.sources``).
        is_by_token: Whether partial blocks are read, because the ranks' block sizes differ. Both caches are then addressed with
            each token's keys and values side by side.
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


class BaseRequest(Message, frozen=True):
    """What every request to a prefill rank has: the hand-off's name, the rank and a timeout in ``seconds``.

    Attributes:
        local_rank: Selects the sending rank of a Python ``Client``. It is None between vLLM engines, which use ``rank`` and
            ``dp_rank``.
        rank: The prefill rank: its pipeline stage times the tensor-parallel size, plus its tensor-parallel rank.
    """

    name: Annotated[RequestId, Meta(max_length=8 * MAX_NAME)]
    local_rank: Count | None = None
    rank: Count = 0
    dp_rank: Count = 0
    seconds: Seconds = 30.0

    def derive(self, action: type[_R], **fields: Any) -> _R:
        """Return a request of another type, with ``fields`` and otherwise the values that both types have."""
        shared = {name: getattr(self, name) for name in action.__struct_fields__ if name in self.__struct_fields__}
        return action(**shared | fields)


_R = TypeVar("_R", bound=BaseRequest)


class OfferRequest(BaseRequest, frozen=True):
    """A request that is answered only once its offer exists. All others are answered at once.

    Attributes:
        early: Whether the prefill may not have started yet. Otherwise a missing offer is an error.
        trace: W3C trace headers.
    """

    early: bool = False
    note: Note = b""
    trace: dict[str, str] | None = None


class AwaitStart(OfferRequest, frozen=True, tag=50):
    """A router's request for a response once the prefill has started. Cancelling it does not end the hand-off."""


class KvRequest(OfferRequest, frozen=True):
    """A request that describes the KV that a decode rank needs. If that is not the offer's, the hand-off fails.

    Attributes:
        digest: Identifies the prompt as the decode rank sees it.
        reader: This request's index among the ``num_readers`` that the prefill rank receives for the prompt.
        block_tokens: The decode rank's block size.
        num_blocks: The decode rank's block count for the whole prompt, or 0 if it requests pieces of blocks.
        num_cached: How many of those blocks the decode rank already has.
        num_missing: The number of trailing blocks that it lacks in each KV cache group.
    """

    digest: bytes = b""
    weight_version: str = ""
    reader: Count = 0
    num_readers: Count = 0
    block_tokens: Count = 0
    num_blocks: Count = 0
    num_cached: Count = 0
    num_missing: tuple[Count, ...] = ()


class Watch(KvRequest, frozen=True, tag=51):
    """Requests a response whenever the prefill rank can supply more blocks, up to ``end_block``. 0 stands for all."""

    end_block: Count = 0


class Send(KvRequest, frozen=True, tag=52):
    """Requests that KV be written into the grant that comes with this request.

    A prompt that is staged through host memory may be requested in several *segments*. A *packed* request lists ``pieces``, which
    are some heads of a layer, instead of whole blocks.

    Attributes:
        is_redundant: Whether another rank sends the same KV, so that this one only releases its copy.
        number: The index of the segment that this request asks for.
        num_segments: The approximate number of segments, or 0 if the decode rank receives straight into its cache.
        segment_blocks: If set, the request spans several segments of this many blocks, which the sender stages one at a time.
        first_block: The index, among the decode rank's blocks of the prompt, of the first destination block.
        end_block: The number of leading blocks that contain a packed request's pieces. 0 stands for the whole prompt.
        end_token: If set, a packed request's pieces lie in this many leading tokens of the full-attention cache groups.
        path: RDMA or NIXL for a GPU-to-GPU transfer, and otherwise STAGED.
        view: The index of the set of cache arrays that holds the destination blocks. Unless it is 0, those blocks receive the
            last blocks of the sender's block table for that cache group, or the last before ``end_block``.
        transfer_seconds: The timeout of each GPU-to-GPU transfer that serves this request.
        is_probe: Whether to send a known test pattern, which verifies a GPU-to-GPU path, instead of a prompt's KV.
        token: The ID that the prefill rank's cache had during that test. A different ID shows that the rank has restarted.
        follows_trial: Whether the rank has staged some blocks only to time that path, so that no more need be copied ahead.
        detail: Why the decode rank receives through host memory although it is configured for a GPU-to-GPU path.
        load_tokens: The size by which the decode rank orders this hand-off among others, or 0 if it does not.
        is_owed: Whether the decode rank sends this request out of that order, so that the hand-off does not starve.
        queue_seconds: How long the hand-off has waited on the decode rank since its previous request.
    """

    is_redundant: bool = False
    number: Count = 0
    num_segments: Count = 0
    segment_blocks: Count = 0
    first_block: Count = 0
    end_block: Count = 0
    pieces: tuple[Piece, ...] = ()
    end_token: Count = 0
    path: DevicePath = DevicePath.STAGED
    view: Count = 0
    transfer_seconds: Seconds = 30.0
    is_probe: bool = False
    token: int = 0
    follows_trial: bool = False
    detail: Detail = ""
    load_tokens: Annotated[int, Meta(ge=0)] = 0
    is_owed: bool = False
    queue_seconds: Seconds = 0.0


class Finish(KvRequest, frozen=True, tag=53):
    """Reports that a decode rank needs no more of a prompt's KV.

    Once the prefill rank can supply all blocks, the response carries the hand-off's metadata, such as the first output token.
    """


class Notify(BaseRequest, frozen=True, tag=54):
    """Delivers ``note``, opaque bytes from a decode rank, to a prefill rank from which it needs no KV."""

    note: Note = b""


class Decline(BaseRequest, frozen=True, tag=55):
    """Cancels a hand-off, even if the prefill rank has not offered its KV yet."""


class Renew(BaseRequest, frozen=True, tag=56):
    """Keeps a computed prompt's KV for another ``Offer.keep_seconds``.

    ``is_queued`` says that the decode rank has queued its load, so that the KV is freed if that rank is lost.
    """

    is_queued: bool = False


class Return(BaseRequest, frozen=True, kw_only=True, tag=57):
    """Ends a :class:`Loan`."""

    returned: Returned


Request: TypeAlias = AwaitStart | Watch | Send | Finish | Notify | Decline | Renew | Return


class Call(Message, frozen=True, tag=2):
    """Carries a decode rank's request from its sidecar to a prefill sidecar.

    Attributes:
        grant: The permission to write KV into the decode rank's destination blocks.
        pool: The decode side's address, KV layout and model fingerprint. They are serialized separately, so that the prefill
            sidecar parses them only once per peer.
    """

    id: int
    request: Request
    grant: Grant | None = None
    pool: Annotated[bytes, Meta(max_length=1 << 16)] = b""


class Answer(Message, frozen=True, tag=3):
    """The response to a decode rank's request for KV: either its final outcome, or an update on the prefill's progress.

    A test transfer, mentioned below, sends known bytes to check a GPU-to-GPU path before it carries KV.

    Attributes:
        promised: How many of its missing blocks the decode rank may now request, per KV cache group. If the two sides are sharded
            differently, it counts computed tokens instead. It is None in the final response.
        loan: The prefill rank's blocks that the decode rank may read by NIXL. Such a response is not final, so ``promised`` is an
            empty tuple.
        tokens: An ID of each prefill rank's KV cache (not prompt tokens). A test transfer returns the IDs, and later requests
            repeat them so that a rank's restart is detected.
        may_retry: Whether only the GPU-to-GPU path has failed, so that every prefill rank still has the KV for a retry.
        blames_path: Whether a GPU-to-GPU transfer has failed or stalled. ``may_retry`` implies that.
        allows_offset: Whether later requests may list only the blocks to fill, instead of the block table from the start of the
            prompt. It is set if both sides have the same block size.
    """

    id: int = 0
    promised: tuple[Count, ...] | None = None
    reports: tuple[HandoffReport, ...] = ()
    metadata: bytes = b""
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
"""Submits a decode rank's hand-off request, with a callback for the reply, and returns a function that cancels it.

Both the callback and the cancel function may be called on any thread.
"""


# --- Messages from an engine rank to its sidecar ---


class Hello(Message, frozen=True, tag=10):
    """An engine rank's first message to its sidecar. ``attachment`` is the ID of the rank's session with that sidecar.

    ``max_staged`` is the most blocks that the sidecar may ask the rank to copy to host memory in one :class:`Stage` message.
    """

    attachment: int
    max_staged: Count = 0


class Offer(Message, frozen=True, tag=11):
    """Tells the sidecar that this rank is computing a prompt or has computed it, so that decode ranks may request its KV.

    Attributes:
        key: The ID by which later messages on this connection refer to the offer.
        lengths: The number of blocks in each KV cache group.
        has_all_tokens: Whether the blocks are one list that starts at token 0. Decode ranks with another block size need that.
        keep_seconds: How long the computed KV is kept for decode ranks, unless they ask for more time. 0 means indefinitely.
        num_readers: How many decode ranks will read the KV. With 0, each request states that, and which of them it is from.
        has_unique_name: Whether a later offer of this name is refused, once the name has ended.
        needs_equal_blocks: Whether a request must have the same block size and number of blocks.
        wants_reports: Whether :class:`Released` carries the statistics of the transfers.
        is_reusable: Whether a request that arrives after the hand-off has succeeded may wait for the next offer of this name.
        is_repeat: Whether the engine has offered this prompt before, and has preempted its prefill since.
        needs_pieces: Whether requests must list parts of blocks (``Send.pieces``) instead of whole blocks. GPU-to-GPU requests
            for a single cache group are exempt.
        packing_obstacle: If set, the reason why requests for parts of blocks are refused.
        detail: Why this rank sends in a slower way than configured. It is added to the transfer reports.
        awaits_metadata: Whether the sidecar delays the hand-off's last response until the rank has sent ``Pages.metadata``.
        pages: The blocks whose state is already known. A finished prompt thus needs no other message.
    """

    key: int
    name: RequestId
    lengths: tuple[Count, ...]
    digest: bytes = b""
    weight_version: str = ""
    has_all_tokens: bool = False
    namespace: Namespace = NO_NAMESPACE
    num_tokens: int = 0
    keep_seconds: Seconds = 0.0
    num_readers: Count = 0
    has_unique_name: bool = False
    needs_equal_blocks: bool = False
    wants_reports: bool = False
    is_reusable: bool = False
    is_repeat: bool = False
    needs_pieces: bool = False
    packing_obstacle: str = ""
    detail: str = ""
    awaits_metadata: bool = False
    pages: Pages | None = None

    def count_readers(self, request: KvRequest) -> int:
        """Return how many decode ranks must receive the KV before the prefill rank may free it."""
        return self.num_readers or max(1, request.num_readers)


class PageState(IntEnum):
    """Whether and where the prefill sidecar can read one block of a prompt's KV.

    In every state but UNKNOWN, the block is available or will become so without the engine scheduling another prefill step.
    """

    UNKNOWN = 0
    DOWNLOADING = 1
    READY = 2
    """The block can be read in the sidecar's shared memory."""
    COMPUTING = 3
    """The prefill is writing the block in the sidecar's shared memory.

    Each layer becomes readable once the rank reports it as computed, in a :class:`Layers` message.
    """
    ON_DEMAND = 4
    """The rank copies the block from its GPU to host memory when the sidecar asks for that with :class:`Stage`."""
    ON_DEVICE = 5
    """The sidecar can send the block from GPU memory by GPUDirect. If that fails, it has the rank copy it to host memory."""


class Pages(Message, frozen=True, tag=12):
    """A prefill rank's message that tells its sidecar where to read ``count`` KV blocks of a prompt, from index ``first``.

    Attributes:
        state: Whether the blocks are ready, and in which memory. ON_DEMAND, which means that the rank copies them from the GPU on
            request, applies only to blocks that have no state yet.
        is_leased: Whether ``blocks`` are staging slots in host memory. The rank must not reuse those until the sidecar returns
            them with a :class:`Drained` or :class:`Released` message.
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

    If the copy from the GPU fails, the rank sends :class:`Withdraw` instead. ``has_waited`` means that no slots were free.
    """

    job: int
    slots: tuple[int, ...]
    has_waited: bool = False


class Withdraw(Message, frozen=True, tag=15):
    """Tells the sidecar that a prompt's KV is no longer available, which fails the decode ranks' requests for it.

    ``may_return`` means that the prefill was preempted and may run again. Later requests then wait for the recomputed KV instead
    of failing, provided that no decode rank had requested the KV before the preemption.
    """

    key: int
    error: KvferryError | None = None
    may_return: bool = False


class WithdrawName(Message, frozen=True, tag=16):
    """Cancels the hand-off ``name`` on behalf of the rank that was to send it.

    All pending and future requests for its KV fail, even if the rank has not started the hand-off yet.
    """

    name: RequestId


class Expect(Message, frozen=True, tag=17):
    """A prefill rank's request to be notified when a decode rank asks for the KV of the hand-off ``name``.

    The sidecar notifies it with an :class:`Expected` message.
    """

    name: RequestId


class Fill(Message, frozen=True, tag=18):
    """A decode rank's message that asks its sidecar to fetch a prompt's KV from prefill sidecars.

    Attributes:
        sources: The requests to send, each with the HOST:PORT of its prefill sidecar.
        receive: If set, the sidecar attaches a grant to the requests, which permits peers to write the destination blocks.
        num_bytes: If set, the number of bytes that the prefill ranks must send in total.
        path: RDMA means that peers write straight into the rank's GPU cache. NIXL means that the rank reads the KV itself, and
            needs no grant.
        reports_progress: Whether to report partial progress in :class:`Arrived` messages. A sidecar may ignore this.
    """

    id: int
    sources: tuple[tuple[str, Request], ...]
    receive: Receive | None = None
    num_bytes: int = 0
    path: DevicePath = DevicePath.STAGED
    reports_progress: bool = False

    @property
    def view(self) -> int:
        """The set of cache arrays that holds the destination blocks."""
        request = self.sources[0][1]
        return request.view if type(request) is Send else 0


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


class Timing(Struct, frozen=True):
    """The bytes per second at which ``path`` has carried ``num_bytes`` of a load of ``load_bytes`` from ``source``."""

    source: str
    load_bytes: Annotated[int, Meta(gt=0)]
    path: DevicePath
    num_bytes: Annotated[int, Meta(gt=0)]
    rate: Annotated[float, Meta(gt=0)]


class Timings(Message, frozen=True, tag=22):
    """The results of a decode rank's trials of paths, which its sidecar forwards to other ranks."""

    timings: tuple[Timing, ...] = ()


FromRank: TypeAlias = (
    Offer | Pages | Layers | Staged | Withdraw | WithdrawName | Expect | Fill | Cancel | Exposed | Resident | Holds | Timings
)


# --- Messages from a sidecar to its engine rank ---


class Stage(Message, frozen=True, tag=30):
    """The sidecar's request that a prefill rank copy some of a prompt's KV from its GPU to staging slots in host memory.

    Attributes:
        runs: The [first, end) ranges of the prompt's blocks to copy. With ``pieces``, they count packed slots instead of blocks.
        pieces: Slices of blocks to pack into consecutive slots, if the decode rank does not want whole blocks.
        is_computed: Whether the KV in ``pieces`` is known to be computed, so that the copy need not wait for a GPU kernel.
    """

    key: int
    job: int
    runs: tuple[tuple[int, int], ...]
    pieces: tuple[Piece, ...] = ()
    is_computed: bool = False


class Unstage(Message, frozen=True, tag=31):
    """Tells an engine rank to free the host buffers into which it copied KV for sending, as no transfer reads them now."""

    key: int
    job: int


class Drained(Message, frozen=True, tag=32):
    """Tells the prefill rank to free the host-memory copy of a range of blocks, because every decode rank has received it.

    ``first`` identifies the range by the index of its first block in the prompt.
    """

    key: int
    first: int


class Watched(Message, frozen=True, tag=33):
    """Tells a prefill rank that a transfer is waiting for a prompt's KV.

    The rank then reports each layer or block to its sidecar as soon as it is computed. ``unwanted`` has the [first, end) ranges
    of blocks that the decode ranks already have, so that they need not be copied to host memory for sending.

    ``is_direct``, if set, says whether all decode ranks so far have asked for a GPU-to-GPU path, which needs no such copy at all.
    """

    key: int
    unwanted: tuple[tuple[int, int], ...] = ()
    is_direct: bool | None = None


class Released(Message, frozen=True, tag=34):
    """Tells the prefill rank that a hand-off has ended, and that no transfer reads its blocks or staging slots any more.

    ``is_direct`` says whether all transfers went from GPU to GPU, and is None if there was no transfer.
    """

    key: int
    reports: tuple[HandoffReport, ...] = ()
    error: KvferryError | None = None
    is_direct: bool | None = None


class Expected(Message, frozen=True, tag=35):
    """Tells a prefill rank that a decode rank has requested the hand-off ``name``. It is the reply to :class:`Expect`.

    ``note`` is application data from the first decode rank to request it. ``error`` is set instead if the hand-off has already
    ended.
    """

    name: RequestId
    note: bytes = b""
    error: KvferryError | None = None


class Arrived(Message, frozen=True, tag=37):
    """Tells the decode rank that the KV before ``end_token`` has arrived. It is unverified until the final :class:`Answer`."""

    id: int
    end_token: int


ToRank: TypeAlias = Stage | Unstage | Drained | Watched | Released | Expected | Arrived | Answer | Timings
