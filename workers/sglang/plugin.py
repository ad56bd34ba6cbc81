"""The ``sglang.srt.plugins`` entry point, which adds ``--disaggregation-transfer-backend kvferry`` and a weight transport.

Every SGLang process loads it, and SGLang only logs its errors. So each feature is checked and imported only once it is used.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np

from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.engine_check import find_missing
from kvferry.workers.features import check_needs, report_off
from kvferry.workers.features.journal import open_journal
from kvferry.workers.sglang.compat import needs
from kvferry.workers.sglang.constants import BACKEND
from kvferry.workers.sglang.identity.weight_status import WeightStatus

__all__ = ["BACKEND", "register", "require_supported_sglang"]

# The interval at which the plugin makes SGLang check for disconnected clients. An abandoned request occupies KV memory until the
# next check, so this is shorter than SGLang's default of 4 s.
_DISCONNECT_SECONDS = 0.5


def register() -> None:
    # Report missing SGLang hooks now. Without them the backend cannot be selected, so no later check would name the cause.
    if find_missing(needs.PLUGIN):
        needs.require(needs.PLUGIN)
    from kvferry.workers.sglang.compat import hooks

    open_journal()
    hooks.add_transfer_backend(BACKEND, _get_backend_class)
    hooks.observe_other_backends(BACKEND, _audit_other_backend)
    hooks.add_weight_handler(BACKEND, _fetch_weights)
    hooks.validate_token_ids(BACKEND, _check_token_ids)
    hooks.stream_first_token_at_once(BACKEND, partial(check_needs, OptionalFeature.FIRST_TOKEN, needs.FIRST_TOKEN))
    hooks.record_kv_events(BACKEND, _wants_kv_events)
    hooks.set_disconnect_interval(BACKEND, _DISCONNECT_SECONDS)
    hooks.add_model_info(BACKEND, _describe_weights)
    hooks.run_in_any_api_server(_add_report_route)
    hooks.run_in_api_server(BACKEND, _add_chat_ids)
    hooks.run_in_api_server(BACKEND, _report_transfer_errors)
    hooks.observe_tokenizer_manager(BACKEND, _add_resume)


def require_supported_sglang() -> None:
    """Raise ConfigError unless SGLang has everything that the transfer backend uses."""
    needs.require(needs.HANDOFFS)


def _get_backend_class(kind: str) -> Any:
    require_supported_sglang()
    from kvferry.workers.sglang.compat import disaggregation, hooks

    if stock := {"kvargs": disaggregation.KVArgs, "bootstrap_server": disaggregation.CommonKVBootstrapServer}.get(kind):
        return stock
    from kvferry.workers.sglang.handoff import decode, prefill

    if kind != "manager":
        return {"sender": prefill.Sender, "receiver": decode.Receiver}[kind]
    queue = hooks.get_creating_queue()
    is_prefill = queue.scheduler.disaggregation_mode.value == "prefill"
    return partial(_start_manager, prefill.PrefillManager if is_prefill else decode.DecodeManager, queue)


def _wants_kv_events() -> bool:
    if find_missing(needs.CACHE_FEED):
        return False
    from kvferry.workers.sglang.compat import cache_feed

    return cache_feed.is_reporting_rank()


def _start_manager(create: Any, queue: Any, *args: Any) -> Any:
    manager = _create_manager(create, queue, *args)
    if check_needs(OptionalFeature.CACHE_FEED, needs.CACHE_FEED):
        from kvferry.workers.sglang.compat.cache_feed import SchedulerFeed

        # Install this patch last, so that it runs first. Routers' cache subscriptions arrive as AbortReq messages, and it must
        # remove them before another patch mistakes them for aborts.
        SchedulerFeed(queue.scheduler)
    return manager


def _create_manager(create: Any, queue: Any, *args: Any) -> Any:
    from kvferry.workers.sglang.compat.disaggregation import envs

    # Turn failover off with SGLang's Rust API server. Schedulers trust the request parameters that carry a resumed request's
    # earlier output, and only the Python API server has kvferry's patch that strips those from client requests.
    if envs.SGLANG_RUST_SERVER.get():
        report_off(OptionalFeature.FAILOVER, "SGLANG_RUST_SERVER replaces the API server that records requests")
        return create(queue, *args)
    if not check_needs(OptionalFeature.FAILOVER, needs.RESUME):
        return create(queue, *args)
    from kvferry.workers.sglang.compat import admission, reports, resume
    from kvferry.workers.sglang.identity.weights import get_weights_name

    # Install the patches for resuming requests before creating the KV manager. They replace methods on SGLang's classes, and the
    # manager wraps the same methods on individual objects, so it must find the patched versions.
    resume.install(get_weights_name)
    reports.install(queue.scheduler, get_weights_name)
    manager = create(queue, *args)
    if manager.role.decodes:
        admission.install(queue)
    if manager.role.decodes and check_needs(OptionalFeature.MOVES_WITH_KV, needs.MOVES):
        from kvferry.workers.sglang.handoff.moves import Moves

        Moves(manager, queue)
    return manager


def _audit_other_backend(queue: Any, args: Any) -> None:
    """Let routers audit the KV that NIXL or Mooncake delivers, if the secret key that authenticates audits is configured."""
    from kvferry.workers.audit.orders import read_key

    if not read_key():
        return
    try:
        require_supported_sglang()
        from kvferry.workers.sglang.audit import install_audit

        install_audit(queue, args)
    # NIXL or Mooncake transfers the KV here, and kvferry only checks (audits) it for corruption. A failure to set up that
    # optional check must not keep the engine from starting.
    except Exception as error:  # noqa: BLE001
        report_off(OptionalFeature.AUDITS, str(error))


def _fetch_weights(context: Any, payload: Mapping[str, Any]) -> Any:
    needs.require(needs.WEIGHT_FETCHES)
    from kvferry.workers.sglang.identity.weight_fetcher import fetch_weights

    return fetch_weights(context, payload)


def _add_report_route(backend: str) -> None:
    """Add the HTTP route that lists disabled kvferry features.

    It is added even if SGLang's transfer ``backend`` is not kvferry, because the KV store and audits work with any backend.
    """
    from kvferry.workers.features.route import add_report_route

    # An offline engine has no HTTP server to add the route to.
    if server := sys.modules.get("sglang.srt.entrypoints.http_server"):
        add_report_route(server.app)
        if backend != BACKEND:
            report_off(OptionalFeature.FAILOVER, f"its transfer backend is not {BACKEND}", is_expected=True)


def _add_resume(manager: Any) -> None:
    if not check_needs(OptionalFeature.FAILOVER, needs.RESUME):
        return
    from kvferry.workers.sglang.resume import server

    # If this SGLang version cannot transfer a running request's KV, requests can still resume by recomputing it. The decode
    # schedulers report that limitation, so it is not reported here.
    if find_missing(needs.MOVES):
        server.install(manager)
        return
    from kvferry.workers.sglang.resume.offers import Offers

    offers = Offers(manager)
    server.install(manager, offers.request, offers.withdraw)


def _add_chat_ids() -> None:
    if not check_needs(OptionalFeature.TEXT_FAILOVER, needs.CHAT_IDS):
        return
    from kvferry.workers.sglang.compat import chat_streams

    chat_streams.add_token_ids()


def _report_transfer_errors() -> None:
    if missing := find_missing(needs.TRANSFER_ERRORS):
        reason = f"/v1/messages needs {missing[0].name} to report a failed hand-off; other routes are not affected"
        report_off(OptionalFeature.FAILOVER, reason)
        return
    from kvferry.workers.sglang.compat.transfer_errors import report_transfer_errors

    report_transfer_errors()


def _check_token_ids(input_ids: Sequence[int], vocab_size: int) -> None:
    """Raise ValueError, which SGLang returns as HTTP 400, for a token outside the vocabulary.

    It would crash the scheduler, and that of each instance on which a router retries.
    """
    tokens = np.asarray(input_ids)
    for token in tokens.min(), tokens.max():
        if not 0 <= token < vocab_size:
            raise ValueError(f"token ID {token} is outside the vocabulary of {vocab_size} tokens")


def _describe_weights(serving: Any) -> dict[str, str]:
    why = WeightStatus(serving.host, serving.port).explain(str(serving.weight_version))
    return {"kvferry_unidentified_weights": why} if why else {}
