"""Starts the features of an API server. Each adds routes, wraps the application or patches the engine's client."""

from __future__ import annotations

import threading

from kvferry.common.protocol.trails import Feature
from kvferry.workers.adapter_receipts import ReceiptMiddleware
from kvferry.workers.engine_check import intercept
from kvferry.workers.features.declarations import FeatureUnavailableError
from kvferry.workers.resume.departure import Departure
from kvferry.workers.resume.timing import TokenizeTimer
from kvferry.workers.vllm.compat import cache_feed
from kvferry.workers.vllm.compat.batch_size import add_batch_size
from kvferry.workers.vllm.compat.discarding import skip_discarded_output
from kvferry.workers.vllm.compat.hit_counts import add_hit_counts
from kvferry.workers.vllm.compat.liveness import add_liveness
from kvferry.workers.vllm.compat.rendering import can_generate, find_render_obstacle
from kvferry.workers.vllm.compat.runtime import fail_calls_on_exit
from kvferry.workers.vllm.hooks.events import ServerHooks
from kvferry.workers.vllm.server import response_names
from kvferry.workers.vllm.server.context import ServerContext
from kvferry.workers.vllm.server.rendering import add_rendering_routes
from kvferry.workers.vllm.server.shutdown import delay_shutdown
from kvferry.workers.vllm.startup.weight_status import add_weight_status
from kvferry.workers.wanted_weights import WantedWeightsMiddleware

# The values of --load-format with which vLLM cannot reload a checkpoint. The plug-in replaces the loader of dummy.
_START_ONLY_FORMATS = frozenset({"ipc_cache", "model_share", "runai_streamer_sharded", "sharded_state", "tensorizer"})


def start_tokenize_time(context: ServerContext) -> None:
    context.app = TokenizeTimer(context.app, context.engine_client, "generate")


def start_hit_counts(context: ServerContext) -> None:
    context.app = add_hit_counts(context.app, context.engine_client)


def start_liveness(context: ServerContext) -> None:
    context.app = add_liveness(context.app, context.engine_client, context.servers)


def start_weight_status(context: ServerContext) -> None:
    context.app = add_weight_status(context.app, context.engine_client)


def start_response_weights(context: ServerContext) -> None:
    intercept(context.engine_client, "generate", response_names.generate)
    context.app = response_names.NameReporter(context.app)


def start_adapter_receipts(context: ServerContext) -> None:
    context.app = ReceiptMiddleware(context.app)


def start_wanted_weights(context: ServerContext) -> None:
    engine = context.engine_client.vllm_config
    model = engine.model_config.model
    load_format = engine.load_config.load_format
    start_only_format = load_format if load_format in _START_ONLY_FORMATS else ""
    context.app = WantedWeightsMiddleware(context.app, model, start_only_format=start_only_format, reads_both_formats=True)


def start_batch_size(context: ServerContext) -> None:
    context.app = add_batch_size(context.app, context.engine_client)


def start_bare_prefills(context: ServerContext) -> None:
    skip_discarded_output(context.engine_client)


def start_clean_exit(context: ServerContext) -> None:
    fail_calls_on_exit(context.engine_client.engine_core)


def start_failover(context: ServerContext) -> None:
    context.adapter.record_requests()


def start_cache_feed(context: ServerContext) -> None:
    cache_feed.add_route(context.outer_app)
    context.adapter.announce(Feature.RUNS)


def start_rendering(context: ServerContext) -> None:
    add_rendering_routes(context.outer_app)  # One of them identifies adapters, also on a server that cannot render.
    state = context.outer_app.state
    if why := find_render_obstacle(state):
        raise FeatureUnavailableError(why, is_expected=not can_generate(state))
    context.adapter.announce(Feature.RENDER)


class DelayedShutdown(ServerHooks):
    """Defers SIGTERM until the instance has drained."""

    def __init__(self, context: ServerContext) -> None:
        # ``vllm serve`` is recognized by ``state.server``, and has installed its signal handlers by now.
        if not (hasattr(context.outer_app.state, "server") and threading.current_thread() is threading.main_thread()):
            raise FeatureUnavailableError("a program other than vllm serve handles the API server's signals", is_expected=True)
        self._context = context

    def begin_serving(self, departure: Departure) -> None:
        self._holding = delay_shutdown(self._context.engine_client, departure, self._context.num_servers)
