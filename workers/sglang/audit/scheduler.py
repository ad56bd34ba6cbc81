"""Runs KV audits in an SGLang scheduler when a router asks for them. All ranks see the same requests and decide alike."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from copy import copy
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch

from kvferry.common.protocol.audits import HANDOFF, PARAM, Action, Engine, Order, Sketch
from kvferry.common.protocol.digest import hash_values
from kvferry.common.protocol.features import OptionalFeature
from kvferry.errors import ConfigError
from kvferry.types import Role
from kvferry.workers.audit.availability import report_missing_key
from kvferry.workers.audit.experts import describe_experts
from kvferry.workers.audit.host import describe_host, find_port_rate
from kvferry.workers.audit.keeper import NOT_KEPT, WEIGHTS_CHANGED, Keeper
from kvferry.workers.audit.orders import read_key, read_order
from kvferry.workers.audit.replies import Reply
from kvferry.workers.features import report_off
from kvferry.workers.features.feature_set import FeatureSet
from kvferry.workers.sglang.audit.layers import Prompt
from kvferry.workers.sglang.audit.reading import Reading, Share, join_shares
from kvferry.workers.sglang.audit.sketcher import Capture, Sketcher
from kvferry.workers.sglang.cache.pools import check_options, view_entries
from kvferry.workers.sglang.checks.places import Place
from kvferry.workers.sglang.compat.runtime import gather, gather_stages, get_parallel
from kvferry.workers.sglang.identity.weights import get_identity

# The most recurrent (e.g. Mamba) states of one prompt that are copied for a KV correctness audit. A prefill caches such a state
# at several positions, and each copy takes megabytes of device memory. Only the last ones are kept, because a later cache hit for
# the prompt resumes from one of those.
_MAX_CACHED_STATES = 2
_UNREADABLE = "the KV pool cannot be read"


def install_audit(features: FeatureSet, queue: Any, args: Any) -> None:
    """Enable audits in a scheduler, if all of the model's KV and state can be read. ``args`` are SGLang's ``KVArgs``."""
    if not features.check_part(OptionalFeature.AUDITS, Place.SCHEDULER):
        return
    parallel = get_parallel()
    sketcher = None
    obstacle = ""
    window = queue.scheduler.sliding_window_size or getattr(queue.token_to_kv_pool, "sliding_window", 0)
    try:
        check_options(queue)
        rank = parallel.pp_rank * parallel.attn_tp_size + parallel.attn_tp_rank
        sketcher = Sketcher(*view_entries(queue, args), window, parallel.attn_tp_rank, rank)
    except Exception as error:  # noqa: BLE001 - A pool that only the audit misreads must not stop the engine.
        obstacle = error.what if isinstance(error, ConfigError) else f"{_UNREADABLE}: {error!r}"
    if (obstacle := max(gather_stages(obstacle))) or sketcher is None:
        report_off(OptionalFeature.AUDITS, obstacle, is_expected=not obstacle.startswith(_UNREADABLE))
        return
    stores_states = any(gather_stages(sketcher.has_stored_states)) and queue.scheduler.enable_hicache_storage
    if stores_states and not features.check_part(OptionalFeature.AUDITS, Place.STORED_STATES):
        return
    report_missing_key()
    if read_key():
        _Audits(queue, sketcher)


def audit_move(request: Any, num_tokens: int) -> None:
    """Hash the KV of an audited request's first ``num_tokens`` tokens, after sending it to another decode instance.

    The router can then compare the other instance's copy with this source.
    """
    if audited := _get_audit(request):
        audited.read(request, num_tokens)


@dataclass(slots=True)
class _Audited:
    """The state of a request whose KV is audited.

    Attributes:
        num_updates: The number of weight updates that had started when the request arrived. A later update voids the audit.
        read: Called with the request and a token count, to start auditing the KV of that many leading tokens.
        metadata: The fields that the request's hand-off carries besides KV, by name.
        states: Copies of the request's recurrent states that were loaded from the store or will be written to it.
        obstacle: The reason why the metadata or the states could not be read, or an empty string.
        is_computed: Whether a plain scheduler has computed the whole prompt.
    """

    order: Order
    num_updates: int
    read: Callable[[Any, int], None]
    arrived: float = field(default_factory=time.monotonic)
    metadata: dict[str, bytes] = field(default_factory=dict)
    states: list[Capture] = field(default_factory=list)
    obstacle: str = ""
    reading: Reading | None = None
    is_computed: bool = False


def _get_audit(request: Any) -> _Audited | None:
    return getattr(request, "kvferry_audit", None)


def _awaits_reading(request: Any) -> bool:
    audited = _get_audit(request)
    return audited is not None and audited.reading is None


def _awaits_digests(request: Any) -> bool:
    """Return whether the router wants exact hashes of this request's KV, and the audit has not started to compute them."""
    audited = _get_audit(request)
    return audited is not None and audited.reading is None and _needs_digests(audited.order)


def _needs_digests(order: Order) -> bool:
    return order.wants_digests and not order.action.is_background


def _reply(request: Any) -> None:
    """Add the results of an audit to the response, if this request collects them."""
    if (reply := getattr(request, "kvferry_reply", None)) is not None:
        request.kvferry_reply = None
        reply(request)


class _Audits:
    def __init__(self, queue: Any, sketcher: Sketcher) -> None:
        from kvferry.workers.sglang.compat import audit, audit_copies, audit_holds, plain

        scheduler = queue.scheduler
        self._compat = audit
        self._scheduler = scheduler
        self._sketcher = sketcher
        self._role = Role.BOTH if plain.is_plain(scheduler) else Role(scheduler.disaggregation_mode.value)
        self._identity = get_identity()
        self._engine = self._describe_engine()
        self._stages: audit.StageGather[Share] = audit.StageGather()
        self._kept: Keeper[Reading] = Keeper()
        self._read_metadata = partial(audit_copies.read_metadata, queue)
        audit.observe_prompts(scheduler, self._role, self._add_request, self._serve_complete, self._note_computed)
        if self._role is Role.BOTH:
            self._holds = audit_holds.Holds(scheduler, before_release=self._read_if_complete)
            audit.avoid_overlap(scheduler, _awaits_reading)
        else:
            self._holds = audit_holds.Holds(scheduler)
            audit_copies.observe_metadata(queue, self._role, self._note_metadata)
        if self._role.prefills and sketcher.has_stored_states and scheduler.enable_hicache_storage:
            audit_copies.observe_stored_states(scheduler, _awaits_digests, self._note_state)

    def _add_request(self, request: Any) -> None:
        self._kept.expire()
        params = request.sampling_params.custom_params
        if (order := read_order(params)) is None:
            return
        # Copy the sampling parameters before removing the audit's entry, because SGLang passes the original on to the next
        # pipeline stage.
        request.sampling_params = copy(request.sampling_params)
        request.sampling_params.custom_params = {name: value for name, value in params.items() if name != PARAM}
        if request.bootstrap_room is None or params[PARAM].get("room") != str(request.bootstrap_room):
            return
        if order.action.is_background:
            self._compat.lower_priority(request)
        if order.action in (Action.RECOMPUTE, Action.COLLECT):
            # The router sends these requests only to recompute a prompt for an audit or to fetch audit results. Keep their KV out
            # of the radix cache, and thereby also out of the KV store.
            request.skip_radix_cache_insert = True
        if order.action is Action.RELOAD:
            self._compat.hide_from_radix_cache(request, order.id)
        if order.action is Action.COLLECT:
            self._start_reply(request, order)
        elif order.action.is_sketched:
            request.kvferry_audit = _Audited(order, self._identity.num_updates, self._read)

    def _start_reply(self, request: Any, order: Order) -> None:
        parallel = get_parallel()
        reading = self._kept.get(order.id)
        share = reading.take_share(order, parallel.attn_tp_size * parallel.pp_size) if reading else Share(NOT_KEPT)
        number = self._stages.start(join_shares(gather(self._scheduler, share)))
        request.kvferry_reply = partial(self._finish_reply, order, reading, number)

    def _finish_reply(self, order: Order, reading: Reading | None, number: int, request: Any) -> None:
        """Answer the router's request for KV audit results with the results of all pipeline stages.

        The router may need several requests to fetch them all. After the last one, the first stage frees its results. The other
        stages do not learn which request is the last, so they keep theirs until they expire.
        """
        if not (stages := self._stages.finish(number)):
            return
        share = join_shares(stages)
        if reading is None or share.obstacle:
            fields = Reply().encode(order, Sketch(self._engine, share.obstacle), (), has_more=False)
        else:
            fields = reading.reply.encode(order, replace(reading.header, skipped=share.skipped), share.records, share.has_more)
        if "has_more" not in fields:
            self._kept.take(order.id)
        request.customized_info = {PARAM: [fields]}

    def _note_computed(self, requests: Iterable[Any]) -> None:
        for request in requests:
            _reply(request)
            if audited := _get_audit(request):
                audited.is_computed = True

    def _serve_complete(self, requests: Iterable[Any]) -> None:
        for request in requests:
            _reply(request)
            self._read_if_complete(request)

    def _read_if_complete(self, request: Any) -> None:
        audited = _get_audit(request)
        if audited is None or audited.reading is not None or not (request.output_ids and request.kv.holds_kv):
            return
        if self._role is Role.BOTH and not audited.is_computed:
            return
        # Do not audit yet, because SGLang may still discard a prefill whose handshake with the decode side is pending.
        if self._role is Role.PREFILL and request.pending_bootstrap:
            return
        self._read(request, len(request.origin_input_ids) + len(request.output_ids) - 1)

    def _note_metadata(self, request: Any, index: int) -> None:
        if _awaits_digests(request):
            try:
                request.kvferry_audit.metadata = self._read_metadata(request, index)
            except Exception as error:  # noqa: BLE001 - An audit must not end the engine.
                request.kvferry_audit.obstacle = f"a rank could not read the metadata: {type(error).__name__}"
        if self._role.prefills:
            self._read_if_complete(request)

    def _note_state(self, request: Any, num_tokens: int, slot: torch.Tensor, is_arrival: bool) -> None:
        audited = request.kvferry_audit
        loaded = [each for each in audited.states if each.is_arrival]
        cached = [each for each in audited.states if not each.is_arrival]
        audited.states = loaded + cached[1 - _MAX_CACHED_STATES :]
        try:
            prompt = self._locate(request, num_tokens)._replace(state_slot=slot)
            audited.states.append(self._sketcher.capture_stored_states(prompt, is_arrival=is_arrival))
        except Exception as error:  # noqa: BLE001 - The device may have no memory left.
            audited.obstacle = f"a rank could not read a recurrent state: {type(error).__name__}"

    def _read(self, request: Any, num_tokens: int) -> None:
        audited = request.kvferry_audit
        prompt = self._locate(request, num_tokens)
        reading = Reading(self._describe_request(request, audited, num_tokens), prompt, self._sketcher.rank)
        if not reading.header.obstacle:
            try:
                self._plan_job(request, audited, reading, prompt)
            except Exception as error:  # noqa: BLE001 - The device may have no memory left.
                reading.job.fail(error)
        audited.reading = reading
        audited.metadata = {}
        audited.states = []
        self._kept.put(audited.order.id, reading)
        self._holds.add(request, reading)

    def _plan_job(self, request: Any, audited: _Audited, reading: Reading, prompt: Prompt) -> None:
        sketcher = self._sketcher
        num_locked = request.kv.cache_protected_len if self._role.prefills else len(prompt.tokens)
        capture = sketcher.capture(prompt, is_running=self._role.decodes, num_locked=num_locked)
        if self._role is Role.DECODE and audited.reading is None:
            reading.watch_slots()
        if _needs_digests(audited.order):
            for each in (*audited.states, capture):
                reading.job.digest(sketcher.list_rows(each))
            reading.digest_metadata(audited.metadata)
        reading.job.sketch(sketcher.list_pages(capture))

    def _locate(self, request: Any, num_tokens: int) -> Prompt:
        tokens = request.origin_input_ids[:num_tokens]
        tokens.extend(request.output_ids[: num_tokens - len(tokens)])
        return Prompt(tokens, *self._compat.locate_prompt(self._scheduler, request, num_tokens))

    def _describe_request(self, request: Any, audited: _Audited, num_tokens: int) -> Sketch:
        identity = self._identity
        inputs = (request.multimodal_inputs, request.input_embeds, request.positional_embed_overrides)
        if any(each is not None for each in inputs) or getattr(request, "bidir_prefix_len", -1) >= 0:
            return Sketch(self._engine, "the prompt has media or embeddings")
        if identity.weight_version is None or identity.num_updates != audited.num_updates:
            return Sketch(self._engine, WEIGHTS_CHANGED)
        # This request was audited before, and is now migrating to another decode instance. Its KV is hashed again so that the
        # router can verify the other instance's copy. That KV is all here already, so report every token as cached.
        if audited.reading is not None:
            earlier = audited.reading.header
            return Sketch(self._engine, weights=earlier.weights, num_cached=num_tokens, skipped=earlier.skipped)
        if self._role.prefills:
            num_loaded = request.cached_tokens_storage
            num_cached = request.cached_tokens - num_loaded
        else:
            num_cached = request.kv.cache_protected_len
            num_loaded = num_tokens - num_cached
        adapter = request.kvferry_adapter
        return Sketch(
            self._engine,
            audited.obstacle,
            weights=hash_values(identity.weight_version, adapter and adapter.digest),
            num_cached=num_cached,
            num_loaded=num_loaded,
            source="store" if self._role.prefills else HANDOFF,
            wait_seconds=time.monotonic() - audited.arrived,
            output_tokens=(request.output_ids[-1],),
            is_first_token_received=self._role.decodes and bool(audited.metadata),
            transfer_id=str(request.bootstrap_room),
            is_repeated=self._compat.has_sent_other_pages(self._scheduler, request),
            skipped=self._sketcher.skipped,
        )

    def _describe_engine(self) -> Engine:
        model = self._scheduler.model_config
        max_tokens = self._scheduler.max_req_input_len
        details = describe_host() | {"architecture": ", ".join(model.hf_config.architectures)}
        details |= self._compat.describe_settings() | self._compat.describe_precision(self._scheduler)
        details |= describe_experts(model.hf_config)
        chunk_tokens = self._compat.get_chunk_tokens() or max_tokens
        return Engine(self._sketcher.block_tokens, chunk_tokens, max_tokens, model.vocab_size, find_port_rate(), details)
