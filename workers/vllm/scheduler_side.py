"""The half of the connector that lives in vLLM's scheduler: which prompts come from elsewhere, and which are for others."""

from __future__ import annotations

import logging
import uuid
from collections.abc import Callable, Iterable
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple

from vllm.v1.request import RequestStatus

from kvferry.errors import InvalidRequestError
from kvferry.keys import Namespace
from kvferry.types import BlockId, RequestId
from kvferry.workers.vllm.events import Told
from kvferry.workers.vllm.groups import Groups, lacking
from kvferry.workers.vllm.identity.digest import Field, with_field
from kvferry.workers.vllm.identity.hooks import intercept
from kvferry.workers.vllm.identity.inputs import MediaHasher
from kvferry.workers.vllm.identity.ranks import EngineWeights, WeightReport
from kvferry.workers.vllm.identity.weights import WeightIdentity
from kvferry.workers.vllm.orders import Adapter, Load, Orders, Prompt, digest_of
from kvferry.workers.vllm.params import Source, name_for_others, source_of, told_by
from kvferry.workers.vllm.parts import Parts
from kvferry.workers.vllm.prefixes import Prefixes
from kvferry.workers.vllm.sharing import Shares, beginning_of

if TYPE_CHECKING:
    from vllm.v1.core.block_pool import BlockPool
    from vllm.v1.core.kv_cache_manager import KVCacheBlocks
    from vllm.v1.core.kv_cache_utils import KVCacheBlock
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.request import Request

__all__ = ["SchedulerSide"]

log = logging.getLogger(__name__)

_GOOD_ENDS = (RequestStatus.FINISHED_STOPPED, RequestStatus.FINISHED_LENGTH_CAPPED)


class _Coming(NamedTuple):
    """So many ``tokens`` of a prompt are to be here; in_step: while the rest is computed."""

    tokens: int
    in_step: bool


class SchedulerSide:
    """``engine``: the id of this engine, which computes at most ``step_tokens`` tokens at once; ``parts``: those of its first
    rank; ``addresses``: of its ranks, known once the worker sides serve other engines.

    ``prefixes``: what a store has of the prompts that are computed here; it knows of none without one. ``told``: which of their
    blocks somebody knows to be there, where ``has_events``. ``shares``: how much other engines compute of prompts; none, unless
    a step ``can_wait`` for layers.
    """

    def __init__(
        self,
        engine: str,
        parts: Parts,
        groups: Groups,
        step_tokens: int,
        *,
        has_store: bool = False,
        has_events: bool = False,
        can_wait: bool = True,
        media: MediaHasher | None = None,
    ) -> None:
        self.weights = EngineWeights()
        self._media = media or MediaHasher()
        self._stale: set[RequestId] = set()  # requests that hold KV from before a weight update
        self._deferred: dict[RequestId, Request] = {}  # new requests that wait for a check of the weights
        self._num_unidentified = 0
        self.addresses: tuple[str, ...] = ()
        self.prefixes = Prefixes(groups.block_tokens, parts.ranks)
        self.told = Told(parts.ranks)
        self._has_events = has_events
        self.shares = Shares()
        self._step_tokens = step_tokens
        # What a store is to keep has to be computed beside it.
        self._may_share = can_wait and not has_store and parts.ranks == parts.own == 1 and groups.windows == (None,)
        self._cut: set[RequestId] = set()  # requests whose prompts other engines go on with
        self._coming: dict[RequestId, _Coming] = {}
        self._present: dict[RequestId, Request] = {}  # all requests
        self._late: set[RequestId] = set()  # those whose prompt has not come, which go behind all others once
        self._unsure: tuple[BlockId, ...] = ()  # of the last request whose beginning was to come within a step
        self._has_store = has_store
        self._requests: dict[RequestId, Request] = {}  # that are computed here, and stored
        self._groups = groups
        self._engine = engine
        self._parts = parts
        self._names: dict[RequestId, tuple[RequestId, Request]] = {}  # requests for others, and what these call them
        self._known: dict[RequestId, tuple[tuple[BlockId, ...], ...]] = {}  # prompts that the worker side hands over
        self._pool: BlockPool
        self._held: dict[RequestId, list[KVCacheBlock]] = {}  # by us, while a peer may read them
        self._loads: list[Load] = []
        self._unwanted: list[RequestId] = []
        self._declined: list[Source] = []

    def use(self, pool: BlockPool) -> None:
        """The engine's blocks."""
        self._pool = pool
        intercept(pool, "reset_prefix_cache", self._reset_prefix_cache)

    def is_new(self, request: Request) -> None:
        """A request has come."""
        own = RequestId(request.request_id)
        self._present[own] = request
        name = name_for_others(request.kv_transfer_params, own)
        # One that goes on here may be preempted, and its blocks then hold other KV while a peer reads them.
        if name is not None and request.max_tokens == 1:
            self._names[own] = name, request
        if self.weights.is_checking:
            self._deferred[own] = request
        else:
            self._admit(own, request)

    def update_weights(self, reports: Iterable[WeightReport]) -> None:
        """Take in what ranks report of their weights, at start or after a step."""
        if self.weights.update(reports):
            _log_identity(self.weights.identity)
            self._isolate_stale_kv()
        if not self.weights.is_checking:
            deferred, self._deferred = self._deferred, {}
            for own, request in deferred.items():
                self._admit(own, request)

    def take_num_unidentified(self) -> int:
        """Return how many requests since the last call could not share KV because the weights are unknown."""
        count, self._num_unidentified = self._num_unidentified, 0
        return count

    def tokens_elsewhere(self, request: Request, computed: int) -> tuple[int | None, bool]:
        """How many tokens after the first ``computed`` another engine or the store has; None: that is not known yet. And whether
        the request is to wait until they are here."""
        own, source = RequestId(request.request_id), self._source(request)
        if self.weights.is_checking:
            return None, False
        if own in self._late:
            self._late.remove(own)
            return None, False
        if source is None:
            self._leave_end(own, request, computed)
            stored = self.prefixes.stored_beyond(own, computed)
            return stored, bool(stored)
        if self._weight_salt(own) is None:
            return 0, False
        there = self.shares.tokens(own, source)
        if there is None:
            return None, False
        whole = self._groups.tokens(request.num_prompt_tokens)
        end = min(there or whole, whole)
        tokens = max(0, end - computed)
        # Other requests would wait with the step. Two engines that compute prompts for each other would do so for ever.
        is_alone = self._present.keys() == {own} and self._may_share
        # What comes into a block is a whole one, and would undo what the step writes there.
        in_step = is_alone and 0 < tokens < whole - computed and end % self._groups.block_tokens == 0
        self._coming[own] = _Coming(end, in_step)
        return tokens, bool(tokens) and not in_step

    def placed(self, request: Request, blocks: KVCacheBlocks, tokens: int) -> None:
        """The request has ``blocks``, and ``tokens`` of its prompt are to be brought there."""
        source = self._source(request)
        if source is None:
            if tokens:
                [held] = self._prompt_blocks(request, blocks.get_block_ids())
                self.prefixes.fetch(RequestId(request.request_id), tokens, held)
            return
        own = RequestId(request.request_id)
        request.kv_transfer_params["do_remote_prefill"] = False  # once: after a preemption it is computed here
        self.shares.ended(own)
        if not tokens:
            self._declined.append(source)
            return
        end, in_step = self._coming.pop(own)
        size = self._groups.block_tokens
        last = -(-tokens // size)  # what is there fills whole blocks
        is_whole = end == self._groups.tokens(request.num_prompt_tokens)
        crossing = request.num_prompt_tokens if is_whole else end
        load = lacking(self._groups.blocks(blocks.get_block_ids(), crossing), last)
        digest = self._digest(request, crossing)
        self._loads.append(Load(own, source, load.blocks, load.there * size, digest, in_step, _adapter(request)))
        if in_step:
            self._unsure = tuple(map(BlockId, blocks.get_block_ids()[0][load.there :]))

    def late(self, requests: Iterable[str]) -> None:
        """Their prompts have not come, and are computed here.

        vLLM lets them go first, since they had blocks. To compute a prompt may take more than to receive it, where layers see the
        latest tokens alone: while others that wait have the rest, none of them would ever go on.
        """
        self._late.update(own for own in map(RequestId, requests) if own in self._present)  # some have been given up meanwhile

    def forget_end(self) -> None:
        """The beginning of a prompt has not come to the step that computed its end. vLLM has both in its cache already, where the
        next request would find them if this one left before it has computed them again."""
        self._pool.evict_blocks(set(self._unsure))

    def forget_store(self) -> None:
        """Stop using the store for the rest of this engine's life."""
        self._has_store = False
        self.told.end()
        self._release_store()

    def orders(self, step: SchedulerOutput) -> Orders:
        """What the worker side is to do with this step."""
        prompts = []
        for own, (name, request) in self._names.items():
            first, prompt = request.num_computed_tokens, request.num_prompt_tokens
            # Again where it was preempted: the blocks are others then.
            if first < prompt <= first + step.num_scheduled_tokens.get(own, 0):
                blocks = self._prompt_blocks(request, step.kv_connector_block_state.get_block_ids(own))
                shared = prompt if own in self._cut else 0
                prompts.append(Prompt(own, name, blocks, self._digest(request, prompt), shared, _adapter(request)))
                self._known[own] = blocks
        for own, request in self._requests.items():
            if own in step.num_scheduled_tokens and self.prefixes.lacks(own):
                [held] = self._prompt_blocks(request, step.kv_connector_block_state.get_block_ids(own))
                self.prefixes.computes(own, request.num_computed_tokens + step.num_scheduled_tokens[own], held)
        stored = self.prefixes.orders()
        asked = self.shares.take_asked()
        orders = Orders(tuple(prompts), tuple(self._loads), tuple(self._unwanted), tuple(self._declined), stored, asked)
        self._loads, self._unwanted, self._declined = [], [], []
        return orders

    def finished(self, request: Request, blocks: tuple[list[int], ...]) -> tuple[bool, dict[str, Any] | None]:
        """Whether the worker side will say when the blocks are free, and what the answer tells of them."""
        source = self._source(request)
        if source is not None:  # its client left before it had blocks
            self._declined.append(source)
        own = RequestId(request.request_id)
        self._present.pop(own, None)
        self._deferred.pop(own, None)
        self._stale.discard(own)
        self.shares.ended(own)
        self._coming.pop(own, None)
        self._late.discard(own)
        is_cut = own in self._cut
        self._cut.discard(own)
        if self._requests.pop(own, None) is not None:
            self.prefixes.ended(own)
        name, _ = self._names.pop(own, (own, None))
        if own not in self._known:
            return False, None
        self._hold(own, self._known.pop(own), blocks)
        if request.status not in _GOOD_ENDS:
            self._unwanted.append(own)
            return True, None
        tokens = request.num_prompt_tokens if is_cut else 0
        return True, told_by(Source(self._engine, self.addresses, name, tokens=tokens, may_share=self._may_share), blocks[0])

    def sent(self, requests: Iterable[str]) -> None:
        """No peer reads their prompts any more."""
        for own in map(RequestId, requests):
            if own in self._held:
                self._pool.free_blocks(self._held.pop(own))

    def _admit(self, own: RequestId, request: Request) -> None:
        """Start the store lookup for a new request, under the weights that will compute it."""
        weights = self._weight_salt(own)
        if weights is None:
            self._num_unidentified += 1
        elif self._has_store and _has_plain_prompt(request) and self._source(request) is None:
            self._requests[own] = request
            names = request.block_hashes if self._has_events else ()
            self.prefixes.is_new(own, Namespace(request.cache_salt or ""), request.prompt_token_ids, names, weights)

    def _weight_salt(self, own: RequestId) -> str | None:
        return None if own in self._stale else self.weights.identity.salt

    def _digest(self, request: Request, num_tokens: int) -> bytes:
        """Return the hand-off digest for the first ``num_tokens`` of the prompt. The worker adds the adapter."""
        digest = digest_of(request.prompt_token_ids and request.prompt_token_ids[:num_tokens])
        digest = with_field(digest, Field.WEIGHTS, self._weight_salt(RequestId(request.request_id)))
        return with_field(digest, Field.MEDIA, self._media.identify(request))

    def _reset_prefix_cache(self, reset: Callable[[], bool]) -> bool:
        """Operators reset the prefix cache around a weight update, including one that the workers could not observe."""
        self.weights.request_check()
        return reset()

    def _isolate_stale_kv(self) -> None:
        """Keep KV of the previous weights from being handed off or stored under the new identity, through vLLM's prefix cache."""
        self._release_store()
        self._pool.evict_blocks({block.block_id for block in self._pool.blocks if block.block_hash is not None})
        for own, request in self._present.items():
            if request.num_computed_tokens or request.status == RequestStatus.WAITING_FOR_REMOTE_KVS:
                self._stale.add(own)
                # Its later blocks build on stale ones. A salt of its own hides them from all other requests.
                request.cache_salt = uuid.uuid4().hex
                request.block_hashes.clear()
                request.update_block_hashes()

    def _release_store(self) -> None:
        for own in self._requests:
            self.prefixes.ended(own)
        self._requests.clear()

    def _hold(self, own: RequestId, crossing: tuple[tuple[BlockId, ...], ...], blocks: tuple[list[int], ...]) -> None:
        """vLLM has just given up what the next token would not attend to. With a window, that may be a block that crosses."""
        if not any(self._groups.windows):
            return
        left = set(chain.from_iterable(blocks))
        given_up = [self._pool.blocks[block] for block in chain.from_iterable(crossing) if block not in left]
        if given_up:
            self._pool.touch(given_up)
            self._held[own] = given_up

    def _source(self, request: Request) -> Source | None:
        """Who has the prompt that this request brings along; None where that is nobody, or its parts are others than ours."""
        try:
            source = source_of(request.kv_transfer_params)
        except InvalidRequestError as error:
            log.warning("recomputing the prompt of request %s: %s", request.request_id, error)
            request.kv_transfer_params["do_remote_prefill"] = False
            return None
        if source is None or self._parts.fit(len(source.addresses)):
            return source
        why = f"the prefill instance has {len(source.addresses)} ranks and this engine has {self._parts.ranks}"
        hint = "Use the same --tensor-parallel-size or set max_tp_size on both, and forward kv_transfer_params unchanged."
        log.warning("recomputing the prompt of request %s: %s. %s", request.request_id, why, hint)
        request.kv_transfer_params["do_remote_prefill"] = False
        self._declined.append(source)
        return None

    def _leave_end(self, own: RequestId, request: Request, computed: int) -> None:
        """Compute no more of a prompt than is to be computed here, where another engine may go on with it."""
        params = request.kv_transfer_params
        if own not in self._names or not params.pop("may_share", False) or not self._may_share or not _has_plain_prompt(request):
            return
        tokens = beginning_of(request.num_prompt_tokens, computed, self._step_tokens, self._groups.block_tokens)
        if tokens < request.num_prompt_tokens:
            _cut(request, tokens)
            self._cut.add(own)

    def _prompt_blocks(self, request: Request, blocks: tuple[list[int], ...]) -> tuple[tuple[BlockId, ...], ...]:
        return self._groups.blocks(blocks, request.num_prompt_tokens)


def _log_identity(identity: WeightIdentity) -> None:
    if identity.salt is None:
        log.warning(
            "hand-offs and the KV store are suspended and prompts are recomputed, because the weights cannot be identified: %s. "
            "Load a complete set of weights, or name them with weight_version or the worker RPC kvferry_set_weight_version.",
            identity.value,
        )
    else:
        log.info("weights identified by %s", identity)


def _adapter(request: Request) -> Adapter | None:
    lora = request.lora_request
    return None if lora is None else Adapter(lora.lora_int_id, lora.lora_path)


def _cut(request: Request, tokens: int) -> None:
    """Let its prompt end there, for the scheduler and for the step that computes it. vLLM has no name for that."""
    del request._all_token_ids[tokens:]
    request.prompt_token_ids = request.prompt_token_ids[:tokens]
    request.num_prompt_tokens = tokens
    request.block_hashes.clear()
    request.update_block_hashes()


def _has_plain_prompt(request: Request) -> bool:
    """Whether its tokens are all that the KV of its prompt depends on."""
    return (
        request.prompt_token_ids is not None
        and request.prompt_embeds is None
        and not request.mm_features
        and request.lora_request is None
    )
