"""The KV audit in an SGLang scheduler."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from kvferry.common.protocol.audits import PARAM, Action, Engine, Order, Sketch
from kvferry.common.protocol.digest import hash_values
from kvferry.common.protocol.features import OptionalFeature
from kvferry.errors import ConfigError
from kvferry.types import Role
from kvferry.workers.audit.availability import report_missing_key
from kvferry.workers.audit.host import describe_host, find_port_rate
from kvferry.workers.audit.keeper import NOT_KEPT, WEIGHTS_CHANGED, Keeper
from kvferry.workers.audit.orders import read_order
from kvferry.workers.features import check_needs, report_off
from kvferry.workers.sglang.compat import needs
from kvferry.workers.sglang.compat.runtime import gather_stages, get_parallel
from kvferry.workers.sglang.identity import get_identity
from kvferry.workers.sglang.pools import check_options, view_entries
from kvferry.workers.sglang.sketcher import Prompt, Sketcher

__all__ = ["install_audit"]

log = logging.getLogger(__name__)

_UNREADABLE = "the KV pool cannot be read"


def install_audit(queue: Any, args: Any) -> None:
    """Follow the routers' orders, if the model's whole state can be sketched. ``args`` are SGLang's ``KVArgs``."""
    if not check_needs(OptionalFeature.AUDITS, (*needs.STATES, *needs.AUDIT)):
        return
    parallel, sketcher, obstacle = get_parallel(), None, ""
    window = queue.scheduler.sliding_window_size or getattr(queue.token_to_kv_pool, "sliding_window", 0)
    try:
        check_options(queue)
        rank = parallel.pp_rank * parallel.attn_tp_size + parallel.attn_tp_rank
        sketcher = Sketcher(*view_entries(queue, args), window, parallel.attn_tp_rank, rank)
    except Exception as error:  # noqa: BLE001 - A pool that only the audit misreads must not stop the engine.
        obstacle = error.what if isinstance(error, ConfigError) else f"{_UNREADABLE}: {error!r}"
    if (obstacle := max(gather_stages(obstacle))) or sketcher is None:
        report_off(OptionalFeature.AUDITS, obstacle, is_expected=not obstacle.startswith(_UNREADABLE))
    else:
        report_missing_key()
        _Audits(queue.scheduler, sketcher)


@dataclass(frozen=True, slots=True)
class _Pending:
    """A request to sketch. ``num_updates`` counts the weight updates before it arrived."""

    order: Order
    num_updates: int
    arrived: float = field(default_factory=time.monotonic)


class _Audits:
    def __init__(self, scheduler: Any, sketcher: Sketcher) -> None:
        from kvferry.workers.sglang.compat import audit

        self._compat = audit
        self._scheduler = scheduler
        self._sketcher = sketcher
        self._role = Role(scheduler.disaggregation_mode.value)
        self._identity = get_identity()
        self._stages: audit.StageGather[Sketch] = audit.StageGather()
        self._kept: Keeper[Sketch] = Keeper()
        audit.observe_prompts(self._scheduler, self._role, self._add_request, self._sketch_complete)

    def _add_request(self, request: Any) -> None:
        self._kept.expire()
        params = request.sampling_params.custom_params
        if (order := read_order(params)) is None:
            return
        request.sampling_params = copy(request.sampling_params)  # SGLang passes the original on to the next pipeline stage.
        request.sampling_params.custom_params = {name: value for name, value in params.items() if name != PARAM}
        if params[PARAM].get("room") != str(request.bootstrap_room):
            return
        if order.action.is_background:
            self._compat.lower_priority(request)
        if order.action in (Action.RECOMPUTE, Action.COLLECT):
            request.skip_radix_cache_insert = True  # That also keeps it out of the store.
        if order.action is Action.RELOAD:
            self._compat.hide_from_radix_cache(request, order.id)
        if order.action is Action.COLLECT:
            ranks = self._compat.gather(self._scheduler, self._kept.take(order.id) or Sketch(self._description, NOT_KEPT))
            request.kvferry_collect = self._stages.start(_join(ranks))
        elif order.action.is_sketched:
            request.kvferry_audit = _Pending(order, self._identity.num_updates)

    def _sketch_complete(self, requests: Iterable[Any]) -> None:
        for request in requests:
            if (number := getattr(request, "kvferry_collect", None)) is not None:
                request.kvferry_collect = None
                if stages := self._stages.finish(number):
                    request.customized_info = {PARAM: [_join(stages).encode()]}
            if (pending := getattr(request, "kvferry_audit", None)) and request.output_ids and request.kv.holds_kv:
                request.kvferry_audit = None
                try:
                    sketch = self._sketch(request, pending)
                except Exception as error:  # An audit must not end the engine, for example if the device has no memory left.
                    log.exception("could not sketch a prompt's KV")
                    sketch = Sketch(self._description, f"a rank could not sketch the KV: {type(error).__name__}")
                self._kept.put(pending.order.id, sketch)

    def _sketch(self, request: Any, pending: _Pending) -> Sketch:
        identity, tokens, adapter = self._identity, tuple(request.origin_input_ids), request.kvferry_adapter
        inputs = (request.multimodal_inputs, request.input_embeds, request.positional_embed_overrides)
        if any(each is not None for each in inputs) or getattr(request, "bidir_prefix_len", -1) >= 0:
            return Sketch(self._description, "the prompt has media or embeddings")
        if identity.weight_version is None or identity.num_updates != pending.num_updates:
            return Sketch(self._description, WEIGHTS_CHANGED)
        if self._role.prefills:
            num_loaded = request.cached_tokens_storage
            num_cached = request.cached_tokens - num_loaded
        else:
            num_cached = request.kv.cache_protected_len
            num_loaded = len(tokens) - num_cached
        return Sketch(
            self._description,
            tokens=tokens,
            weights=hash_values(identity.weight_version, adapter and adapter.digest),
            num_cached=num_cached,
            num_loaded=num_loaded,
            source="store" if self._role.prefills else "hand-off",
            wait_seconds=time.monotonic() - pending.arrived,
            parts=tuple(self._sketcher.sketch(Prompt(tokens, *self._compat.locate_prompt(self._scheduler, request)))),
        )

    @cached_property
    def _description(self) -> Engine:
        model, max_tokens = self._scheduler.model_config, self._scheduler.max_req_input_len
        details = describe_host() | {"architecture": ", ".join(model.hf_config.architectures)} | self._compat.describe_settings()
        chunk_tokens = self._compat.get_chunk_tokens() or max_tokens
        return Engine(self._sketcher.block_tokens, chunk_tokens, max_tokens, model.vocab_size, find_port_rate(), details)


def _join(ranks: Sequence[Sketch]) -> Sketch:
    failed = next((each for each in ranks if each.obstacle), None)
    return failed or replace(ranks[0], parts=tuple(part for each in ranks for part in each.parts))
