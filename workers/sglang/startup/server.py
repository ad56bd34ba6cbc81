"""Starts the features of an API server."""

from __future__ import annotations

import operator
from types import SimpleNamespace
from typing import Any, cast

from kvferry.common.protocol.hit_counts import HitCount
from kvferry.common.protocol.trails import Feature
from kvferry.workers.adapter_receipts import ReceiptMiddleware
from kvferry.workers.features.declarations import FeatureUnavailableError
from kvferry.workers.hit_counts import HitCounter
from kvferry.workers.liveness import LivenessMiddleware
from kvferry.workers.resume.timing import TokenizeTimer
from kvferry.workers.sglang.api_server import ApiServer
from kvferry.workers.sglang.compat import hooks
from kvferry.workers.sglang.compat.subscriptions import Subscriber, subscribe
from kvferry.workers.sglang.constants import BACKEND, START_ONLY_FORMATS
from kvferry.workers.sglang.identity.update_lock import UpdateLock
from kvferry.workers.sglang.identity.weight_status import WeightStatus
from kvferry.workers.sglang.pooling import is_pooled
from kvferry.workers.sglang.request.prompt_totals import TotalsMiddleware
from kvferry.workers.sglang.request.token_ids import check_token_ids


def start_failover(server: ApiServer) -> None:
    from kvferry.workers.sglang.resume.server import install

    install(server)


def start_moves(server: ApiServer) -> None:
    if is_pooled():
        raise FeatureUnavailableError("SGLang hands off only with --disaggregation-mode", is_expected=True)
    from kvferry.workers.sglang.resume.offers import Offers
    from kvferry.workers.sglang.resume.server import ServerAdapter

    offers = Offers(server.manager)
    adapter = cast("ServerAdapter", server.adapter)  # This feature requires failover, which has installed it.
    adapter.enable_offers(offers.request, offers.withdraw)


def start_cache_feed(server: ApiServer) -> None:
    from kvferry.workers.feed.route import add_feed_route
    from kvferry.workers.sglang.compat.cache_feed import SchedulerClient

    add_feed_route(server.app, SchedulerClient(server.manager))
    server.announced.add(Feature.RUNS)


def start_withdrawal(server: ApiServer) -> None:
    from kvferry.workers.sglang.compat.withdrawal import SchedulerClient
    from kvferry.workers.withdrawal.middleware import WithdrawalMiddleware

    server.stack = WithdrawalMiddleware(server.stack, SchedulerClient(server.manager).call)


def start_token_check(_: ApiServer) -> None:
    hooks.validate_token_ids(BACKEND, check_token_ids)


def start_text_failover(_: ApiServer) -> None:
    from kvferry.workers.sglang.compat.chat_streams import add_token_ids

    add_token_ids()


def start_handoff_errors(_: ApiServer) -> None:
    from kvferry.workers.sglang.compat.transfer_errors import report_transfer_errors

    report_transfer_errors()


def start_rendering(server: ApiServer) -> None:
    from kvferry.workers.rendering import add_render_route
    from kvferry.workers.sglang.compat.rendering import PATHS, Renderer

    add_render_route(server.app, PATHS, Renderer(server.app, server.manager).render)
    server.announced.add(Feature.RENDER)


def start_tokenize_time(server: ApiServer) -> None:
    # The timer wraps a method itself. Give it a subscriber that only passes the call on, because SGLang's method is shared.
    relay = SimpleNamespace(submit=operator.call)
    server.stack = TokenizeTimer(server.stack, relay, "submit")
    subscribe(server.manager, "_send_one_request", Subscriber.TIMING, relay.submit)


def start_hit_counts(server: ApiServer) -> None:
    counter = HitCounter(server.stack, _read_hits)
    subscribe(server.manager, "generate_request", Subscriber.HIT_COUNTS, counter.generate)
    totals = TotalsMiddleware(counter, server.servers)
    subscribe(server.manager, "_wait_one_response", Subscriber.HIT_COUNTS, totals.follow)
    server.stack = totals
    server.announced.add(Feature.TOTALS)


def _read_hits(result: Any) -> HitCount | None:
    """Read a result of ``generate_request``. That of a batch is a list, and that of an aborted request may lack the counts."""
    match result:
        case {"meta_info": {"cached_tokens": int(num_cached), "prompt_tokens": int(num_tokens)}}:
            return HitCount(num_cached, num_tokens)
        case _:
            return None


def start_pauses(server: ApiServer) -> None:
    from kvferry.workers.sglang.compat import pause_reports

    pause_reports.install(server.manager)


def start_weight_status(server: ApiServer) -> None:
    from kvferry.workers.sglang.request.versions import VersionReporter

    read = server.manager.config_value
    status = WeightStatus(read("host"), read("port"))
    reporter = VersionReporter(server.stack, lambda: status.explain(str(read("weight_version"))) is not None)
    subscribe(server.manager, "generate_request", Subscriber.VERSIONS, reporter.generate)
    server.stack = reporter


def start_adapter_receipts(server: ApiServer) -> None:
    server.stack = ReceiptMiddleware(server.stack)


def start_wanted_weights(server: ApiServer) -> None:
    from kvferry.workers.wanted_weights import RequiredWeightsMiddleware, WantedWeightsMiddleware

    async def has_weights(version: str) -> bool:
        return str(server.manager.config_value("weight_version")) == version

    guarded = RequiredWeightsMiddleware(UpdateLock(server.stack), has_weights)
    model = server.manager.config_value("model_path")
    load_format = server.manager.config_value("load_format")
    start_only_format = load_format if load_format in START_ONLY_FORMATS else ""
    server.stack = WantedWeightsMiddleware(guarded, model, start_only_format=start_only_format)


def start_liveness(server: ApiServer) -> None:
    # SGLang's watchdog detects a hung scheduler only during a batch, so kvferry adds its own check. That waits twice as long, so
    # that SGLang's watchdog, which logs more detail, fires first.
    max_seconds = 2 * server.manager.config_value("watchdog_timeout")
    server.stack = LivenessMiddleware(server.stack, server.servers, server.manager.get_internal_state, max_seconds)
