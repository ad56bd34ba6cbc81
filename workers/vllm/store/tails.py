"""Chooses where in a sequence to store sliding windows and recurrent states, and finds their blocks. Pure (no I/O).

Such a window or state, called a tail, is large, so it is stored only where a later prompt is likely to resume: at the end of a
prompt, at the end of a response, and where a prompt branches off a stored prefix. At each end, the tail one block boundary
earlier is stored too if vLLM still has it, because chat templates often change the last few tokens of a turn.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from kvferry.types import RequestId
from kvferry.workers.vllm.compat.requests import mark_checkpoint, mark_junction
from kvferry.workers.vllm.compat.types import KVCacheBlock, Request, Step
from kvferry.workers.vllm.store.blocks import EngineBlocks
from kvferry.workers.vllm.store.chains import Chains, Entry
from kvferry.workers.vllm.store.planner import StorePlanner, Tables

_Blocks = Mapping[Entry, KVCacheBlock]


@dataclass(frozen=True, slots=True)
class _Response:
    """A finished request whose final sliding-window KV and recurrent state will be saved to the store in the next step.

    The save must wait because it reads the state from vLLM's prefix cache, and vLLM puts it there only when it frees the request.
    Meanwhile, the connector keeps references on the sliding-window ``blocks``, so that vLLM cannot reuse them.
    """

    name: RequestId
    request: Request
    boundary: int
    blocks: _Blocks


class Tails:
    """Schedules store writes of a hybrid model's *tails*.

    A tail is the sliding-window KV or recurrent state at the end of a prefix. A later prompt needs it to reuse that prefix.
    """

    def __init__(self, chains: Chains, blocks: EngineBlocks, planner: StorePlanner) -> None:
        self._chains = chains
        self._blocks = blocks
        self._planner = planner
        # For each decoding request, the blocks that have just left its sliding window and that vLLM must not free yet. When the
        # response ends, the store saves the window as it was at a recent block boundary, and that earlier window still includes
        # these blocks.
        self._edges: dict[RequestId, _Blocks] = {}
        self._responses: list[_Response] = []

    def request_states(self, name: RequestId, request: Request, num_computed: int) -> None:
        """Ask vLLM to checkpoint a prefill's recurrent state, such as Mamba's, so that the KV store can keep it for reuse.

        The store wants the state at two positions: where the prompt diverges from a stored prefix, and at the last block boundary
        that all KV cache groups share. This asks for the next one after the ``num_computed`` tokens that are done.

        vLLM's own checkpoint near the prompt's end is not enough, because decode context parallelism can put it elsewhere.
        """
        unit = self._chains.unit_tokens
        if junction := self._planner.find_junction(name):
            mark_junction(request, junction * unit)
        if self._planner.has(name) and any(group.is_state and group.block_tokens < unit for group in self._chains.groups):
            mark_checkpoint(request, self._chains.find_last_boundary(request.num_prompt_tokens) * unit, num_computed)

    def follow(self, step: Step, requests: Mapping[RequestId, Request]) -> None:
        """Save a hybrid model's sliding-window KV and recurrent states to the KV store. Call this for each scheduler step.

        They are large, so they are saved only where a later prompt is likely to continue, such as the end of a prompt or
        response.
        """
        if not self._chains.tailed:
            return
        for response in self._responses:
            self._write(response.name, response.request, (response.boundary - 1, response.boundary), response.blocks.get)
        self._end_responses()
        for name in step.preempted_req_ids or ():
            self.forget(name)
        unit = self._chains.unit_tokens
        for name, num_tokens in step.num_scheduled_tokens.items():
            if (request := requests.get(name)) is None:
                continue
            start = request.num_computed_tokens
            end = request.num_computed_tokens + num_tokens
            if start < request.num_prompt_tokens and self._planner.has(name):
                self._follow_prefill(name, request, start, end, step.kv_connector_block_state.get_block_ids(name))
            if start // unit < end // unit > self._chains.count_units(request.num_prompt_tokens):
                edges = self._chains.list_edges(end // unit)
                held = self._hold(name, edges, step.kv_connector_block_state.get_block_ids(name))
                self.forget(name)
                self._edges[name] = held

    def store_response(self, name: RequestId, request: Request, boundary: int, tables: Tables) -> None:
        """Queue the last sliding window or recurrent state of a finished response, to be stored in the next engine step.

        Args:
            name: The ID under which the caller has begun to store this response's KV.
            boundary: Where the stored KV ends, in units of the fewest tokens that fill whole blocks in every KV cache group.
        """
        if self._chains.tailed:
            entries = self._chains.list_tail((boundary - 1, boundary))
            self._responses.append(_Response(name, request, boundary, self._hold(RequestId(request.request_id), entries, tables)))
        else:
            self._planner.finish(name)

    @property
    def is_busy(self) -> bool:
        return bool(self._responses)

    def forget(self, name: RequestId) -> None:
        """Drop the references on the sliding-window blocks that were kept for a request, as when it finishes or is preempted."""
        if edges := self._edges.pop(name, None):
            self._blocks.release(list(edges.values()))

    def cancel(self) -> None:
        """Cancel the pending store writes of sliding windows and recurrent states, and drop the references on their blocks."""
        self._end_responses()
        for name in list(self._edges):
            self.forget(name)

    def _follow_prefill(self, name: RequestId, request: Request, start: int, end: int, tables: Tables) -> None:
        unit = self._chains.unit_tokens
        hit = self._planner.get_hit(name) or 0
        junction = self._planner.find_junction(name)
        last = self._planner.count_units(name)
        is_last_step = end >= request.num_prompt_tokens

        def get(entry: Entry) -> KVCacheBlock | None:
            return self._get_window_block(entry, tables)

        if junction and start <= junction * unit < end and not (is_last_step and junction >= last - 1):
            self._write(name, request, (junction,), get)
        if not is_last_step:
            self.request_states(name, request, end)
        elif self._planner.has_earlier_hit(name):
            self._write(name, request, (last - 1, last), get)
        elif last > hit:
            self._write(name, request, (each for each in (last - 1, last) if each > hit), get)

    def _write(
        self, name: RequestId, request: Request, boundaries: Iterable[int], get: Callable[[Entry], KVCacheBlock | None]
    ) -> None:
        """Store the sliding-window KV and recurrent states that a prefix hit needs at each prompt position in ``boundaries``.

        Positions are in units of ``Chains.unit_tokens`` tokens. Each vLLM block to store is looked up with ``get``, and then in
        vLLM's prefix cache. A position is skipped if any of its blocks is missing.
        """
        chains = self._chains
        blocks = {}
        complete = []
        for boundary in filter(None, boundaries):
            entries = chains.list_tail([boundary])
            for entry in entries:
                if entry not in blocks:
                    blocks[entry] = get(entry) or self._blocks.find_cached(
                        request.block_hashes, chains.find_end(entry), entry.group
                    )
            if entries and all(blocks[entry] is not None for entry in entries):
                complete.append(boundary)
        if complete and self._planner.has(name):
            self._planner.write_tail(name, complete, map(blocks.__getitem__, chains.list_tail(complete)))

    def _get_window_block(self, entry: Entry, tables: Tables) -> KVCacheBlock | None:
        """Return a request's sliding-window block from its block ``tables``, or None if the block is not there.

        ``entry`` gives the block's KV cache group and position. For a group of recurrent states the result is always None,
        because a block table does not say after which token a state was saved.
        """
        return None if self._chains.groups[entry.group].is_state else self._blocks.get(tables[entry.group], entry.position)

    def _hold(self, name: RequestId, entries: Iterable[Entry], tables: Tables) -> _Blocks:
        """Take references on sliding-window blocks of the request ``name``, so that vLLM does not free them.

        Each of ``entries`` identifies a block by its KV cache group and position. Return a map from entry to block, without the
        blocks that the request no longer has.
        """
        edges = self._edges.get(name, {})
        found = ((entry, edges.get(entry) or self._get_window_block(entry, tables)) for entry in entries)
        held = {entry: block for entry, block in found if block is not None}
        self._blocks.hold(list(held.values()))
        return held

    def _end_responses(self) -> None:
        responses = self._responses
        self._responses = []
        for response in responses:
            self._blocks.release(list(response.blocks.values()))
            self._planner.finish(response.name)
