"""The prefill instance's half of a hand-off in vLLM's scheduler: which prompts it offers, and what its responses say."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from itertools import chain
from typing import Any, NamedTuple

from kvferry.common.protocol.trails import DISCARDS_OUTPUT
from kvferry.keys import Namespace
from kvferry.types import RequestId
from kvferry.workers.vllm.compat.checksums import get_checksums, skip_checksums
from kvferry.workers.vllm.compat.requests import (
    can_hold_back,
    get_adapter,
    get_first_sample_id,
    has_plain_prompt,
    has_succeeded,
    may_reuse_kv,
    truncate_prompt,
)
from kvferry.workers.vllm.compat.speculation import force_token
from kvferry.workers.vllm.compat.types import BlockPool, Request, Step
from kvferry.workers.vllm.groups import Groups
from kvferry.workers.vllm.messages.params import Source, build_response_params, get_transfer_id, is_sequential
from kvferry.workers.vllm.metadata import EMPTY_PLAN, Prompt, SidecarStatus, StepPlan
from kvferry.workers.vllm.records import Prefill, Record, RecordTable
from kvferry.workers.vllm.topology import Topology


class _Response(NamedTuple):
    """The ``kv_transfer_params`` of a prefill response that vLLM has not sent yet, and what they are built from."""

    request: RequestId
    params: dict[str, Any]
    source: Source
    blocks: list[int]


class PrefillPlanner:
    """Follows each request whose KV a decode instance will fetch, from its arrival until its blocks are free.

    Args:
        compute_digest: Returns the digest of a request's first tokens, given their number.
        has_checksums: Whether vLLM computes and verifies checksums of hand-offs.
    """

    def __init__(
        self,
        records: RecordTable,
        groups: Groups,
        topology: Topology,
        *,
        compute_digest: Callable[[Record, int], bytes],
        has_checksums: bool,
    ) -> None:
        self.withheld: set[RequestId] = set()  # The unfinished prefills whose KV is bad.
        self._records = records
        self._groups = groups
        self._topology = topology
        self._compute_digest = compute_digest
        self._has_checksums = has_checksums
        self._pool: BlockPool
        self._sidecars: Mapping[int, SidecarStatus] = {}
        self._unwanted: list[RequestId] = []  # Offers that no decode instance will fetch, which the next step withdraws.
        self._responses: list[_Response] = []

    def bind_pool(self, pool: BlockPool) -> None:
        self._pool = pool

    def update_sidecars(self, statuses: Mapping[int, SidecarStatus]) -> None:
        """Take the latest status of every rank's sidecar."""
        self._sidecars = statuses
        # Write the sidecars' new addresses into the prefill responses that have not been sent. vLLM builds a step's responses
        # before it delivers the ranks' reports, but sends them afterwards.
        for response in self._responses:
            self._fill_params(response)

    def add_request(self, record: Record, first_sample: Record | None, num_outputs: int) -> None:
        """Prepare a new request's KV hand-off, if a decode instance will request its KV.

        With the sampling parameter ``n`` above 1, vLLM runs one request per sample. They have the same prompt, so all share the
        hand-off of the first one, ``first_sample``.
        """
        request = record.request
        num_held_back = self._groups.num_held_back
        # Hand off no KV with vLLM's HiSparse offloading, which moves KV into the transferable blocks only some time after
        # computing it.
        can_offer = all(group.is_transferred for group in self._groups.members)
        name = get_transfer_id(request.kv_transfer_params, record.id) if can_offer else None
        # Hand off only requests with max_tokens=1. One that keeps decoding could be preempted, and its blocks reused while a peer
        # reads them.
        if name is None or request.max_tokens != 1 or not can_hold_back(request, num_held_back):
            return
        if first_sample is not None and first_sample.prefill is not None:
            record.prefill = Prefill(first_sample.prefill.name, is_first=False)
            # With ``n`` above 1, only the first sample's KV is handed off. Skip the other samples' checksums, which would not
            # match it.
            if self._has_checksums:
                skip_checksums(request)
        else:
            record.prefill = Prefill(name, num_outputs=num_outputs)
        if num_held_back:
            self._cut_prompt(request, request.num_prompt_tokens - num_held_back)
        elif self._has_checksums and any(self._groups.windows) and can_hold_back(request, 1):
            # With sliding windows, the decode instance does not load the last prompt token's KV. Leave that token out of the
            # prefill too, or vLLM's checksums of the last block would cover different tokens on the two instances and not match.
            record.prefill.uncomputed = request.prompt_token_ids[-1:]
            self._cut_prompt(request, request.num_prompt_tokens - 1)

    def shorten_later_sample(self, record: Record, computed: int) -> bool:
        """Avoid a repeated prefill in a request with ``n`` above 1, by cutting a later sample's prompt to one token.

        The prompt is cut if the first sample has finished and this one would recompute more than a block. Return whether it was
        cut. Cutting is safe, because a prefill instance's output for this sample is discarded.

        A repeated prefill could deadlock by waiting for the first sample's blocks to be freed. They stay allocated until a decode
        instance fetches them, which happens only after all samples have ended.
        """
        request = record.request
        first_id = RequestId(get_first_sample_id(record.request))
        is_redundant = (
            record.prefill is not None and first_id in self._records.kept and has_plain_prompt(request) and may_reuse_kv(request)
        )
        if is_cut := is_redundant and request.num_prompt_tokens - computed > self._groups.block_tokens:
            truncate_prompt(request, 1)
        return is_cut

    def _cut_prompt(self, request: Request, num_tokens: int) -> None:
        """Truncate a prefill request's prompt to ``num_tokens`` tokens, leaving the rest to the decode instance.

        An EAGLE or MTP draft model computes the last token's KV from the token that is sampled next. To keep that KV right for
        the full prompt, the request is forced to sample the first token that was removed.
        """
        if self._groups.lookahead:
            force_token(request, request.prompt_token_ids[num_tokens])
        truncate_prompt(request, num_tokens)

    def build_plan(self, step: Step) -> StepPlan:
        """Return a plan with the offers that the ranks must make or withdraw in this step."""
        if not (self._records.prefills or self._responses or self._unwanted):
            return EMPTY_PLAN
        unreachable = [response.request for response in self._responses if not response.params["do_remote_prefill"]]
        unwanted = (*self._unwanted, *unreachable)
        prompts, started = self._offer_prompts(step) if self._records.prefills else ((), ())
        checksums = self._list_checksums(step) if self._has_checksums else ()
        self._unwanted = []
        self._responses = []
        if not (prompts or started or unwanted or checksums):
            return EMPTY_PLAN
        return StepPlan(prompts=prompts, unwanted=unwanted, started=started, checksums=checksums)

    def finish_request(self, record: Record, blocks: tuple[list[int], ...], *, engine: str) -> tuple[bool, dict[str, Any] | None]:
        """Return whether vLLM must keep a finished request's blocks, and the ``kv_transfer_params`` of its response."""
        request = record.request
        prefill = record.prefill
        is_kept = record.is_offered
        is_withheld = record.id in self.withheld
        self.withheld.discard(record.id)
        if prefill is None or (prefill.is_first and not is_kept):
            return False, None
        if is_kept:
            self._hold_windows(prefill, blocks)
            if not has_succeeded(request):
                self.withdraw(record)
                return True, None
            if is_withheld:
                self.withdraw(record)
                return True, {"do_remote_prefill": False, "do_remote_decode": False}
        source = Source(engine, (), prefill.name, num_outputs=prefill.num_outputs)
        source = replace(source, pp_size=self._topology.pp_size * self._topology.pcp_size, dp_rank=self._topology.dp_rank)
        lists_blocks = is_kept and not (request.kv_transfer_params or {}).get(DISCARDS_OUTPUT)
        # With ``n`` above 1, return kv_transfer_params for every sample, because the HTTP response carries those of whichever
        # sample finishes last.
        self._responses.append(response := _Response(record.id, {}, source, blocks[0] if lists_blocks else []))
        self._fill_params(response)
        return is_kept, response.params

    def withdraw(self, record: Record) -> None:
        """Make the next step stop offering a finished request's KV."""
        self._unwanted.append(record.id)

    def release_sent(self, requests: Iterable[str]) -> None:
        for req_id in map(RequestId, requests):
            if (record := self._records.release(req_id)) is not None and record.prefill is not None:
                self._pool.free_blocks(record.prefill.held)

    def _list_checksums(self, step: Step) -> tuple[tuple[RequestId, bytes], ...]:
        return tuple((response.request, get_checksums(step, response.request)) for response in self._responses)

    def _offer_prompts(self, step: Step) -> tuple[tuple[Prompt, ...], tuple[Prompt, ...]]:
        """Return the prompts to hand off whose prefill this step completes, and those whose prefill it only starts.

        A prompt that was preempted is listed again when it restarts.
        """
        completed = []
        started = []
        for req_id, count in step.num_scheduled_tokens.items():
            record = self._records.unfinished[req_id]
            request = record.request
            prefill = record.prefill
            if prefill is None or not prefill.is_first or request.num_computed_tokens >= request.num_prompt_tokens:
                continue
            if request.num_computed_tokens + count >= request.num_prompt_tokens:
                completed.append(self._describe(record, prefill, step.kv_connector_block_state.get_block_ids(req_id)))
                prefill.attempt = request.num_preemptions
                prefill.blocks = completed[-1].blocks
            elif prefill.attempt != request.num_preemptions:
                started.append(self._describe(record, prefill, None))
                prefill.attempt = request.num_preemptions
                prefill.blocks = ()
        return tuple(completed), tuple(started)

    def _describe(self, record: Record, prefill: Prefill, tables: tuple[list[int], ...] | None) -> Prompt:
        """Build the metadata that the worker ranks need to hand off a prefill request's KV.

        ``tables`` has the request's block table for each KV cache group. It is None until the prefill's last step.
        """
        request = record.request
        groups = self._groups
        length = record.request.num_prompt_tokens
        length += len(prefill.uncomputed)
        whole = length + groups.num_held_back
        return Prompt(
            request=record.id,
            name=prefill.name,
            blocks=() if tables is None else groups.blocks(tables, whole),
            digest=self._compute_digest(record, length),
            adapter=get_adapter(request),
            has_all_tokens=groups.has_all_tokens,
            namespace=Namespace(request.cache_salt or ""),
            num_tokens=length,
            ends=groups.find_ends(whole),
            num_blocks=groups.count_blocks(whole) if tables is None else (),
            has_checksums=self._has_checksums,
            is_sequential=is_sequential(request.kv_transfer_params),
        )

    def _fill_params(self, response: _Response) -> None:
        """Fill a prefill response's ``kv_transfer_params`` with the addresses from which each rank's KV can be fetched.

        If a rank currently has no address, the response instead tells the decode instance to recompute the prompt.
        """
        addresses = tuple(self._sidecars[rank].address for rank in sorted(self._sidecars))
        if len(addresses) == self._topology.num_ranks and all(addresses):
            first = self._sidecars[0]
            source = replace(response.source, addresses=addresses, sharding=first.sharding, resharding=first.resharding)
            response.params.update(build_response_params(source, response.blocks))
        else:
            response.params.clear()
            response.params.update(do_remote_prefill=False, do_remote_decode=False)

    def _hold_windows(self, prefill: Prefill, blocks: tuple[list[int], ...]) -> None:
        """Take references on the blocks of a hand-off that vLLM has freed because they left a sliding window."""
        if any(self._groups.windows):
            left = set(chain.from_iterable(blocks))
            prefill.held = [self._pool.blocks[block] for block in chain.from_iterable(prefill.blocks) if block not in left]
            self._pool.touch(prefill.held)
