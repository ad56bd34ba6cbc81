"""The ``vllm.general_plugins`` entry point.

Every vLLM process loads it. It lives outside the connector's package, whose import rejects unsupported vLLM versions.
"""

import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

__all__ = ["register"]


def register() -> None:
    """Let ``--kv-transfer-config`` name KvferryConnector without a module path. vLLM imports the class only if it is used."""
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

    from kvferry.workers.features.journal import open_journal
    from kvferry.workers.vllm.compat.shutdown import guard_launchers

    open_journal()
    guard_launchers()
    if any("kvferry" in word.lower() or word.startswith("--config") for word in sys.argv[1:]):
        from kvferry.workers.vllm.compat.server import publish_api_server

        publish_api_server(sys.argv)
    with suppress(ValueError):  # The connector may already be registered, because vLLM can load a plugin more than once.
        KVConnectorFactory.register_connector("KvferryConnector", "kvferry.workers.vllm.connector", "KvferryConnector")
    # A Dynamo worker imports its table of protocols before it creates the engine's arguments, which is when vLLM loads plugins.
    if protocols := sys.modules.get("dynamo.vllm.kv_connector_protocols"):
        from kvferry.workers.stacks import dynamo

        dynamo.register(protocols)
    # An API server has imported vLLM's launcher by now, and builds its application later. An endpoint plug-in cannot replace this
    # patch: vLLM loads one only if VLLM_PLUGINS names it, which turns all unnamed plug-ins off, and otherwise warns about it.
    if hasattr(launcher := sys.modules.get("vllm.entrypoints.launchers.app"), "init_entrypoints_middleware"):
        from kvferry.workers.engine_check import intercept

        intercept(launcher, "init_entrypoints_middleware", _add_middleware)


def _add_middleware(original: Callable[..., None], /, args: Any, app: Any, *rest: Any, **options: Any) -> None:
    """Put the middleware that resumes streams, and kvferry's routes, behind vLLM's authentication."""
    if getattr(args, "kv_transfer_config", None) is not None and not hasattr(app.state, "kvferry"):
        from kvferry.workers.features.route import add_report_route
        from kvferry.workers.vllm.compat.cache_feed import add_route
        from kvferry.workers.vllm.resume.server import ServerAdapter
        from kvferry.workers.vllm.server.middleware import ServerMiddleware
        from kvferry.workers.vllm.server.rendering import add_rendering_routes

        app.state.kvferry = ServerAdapter(app.state)
        app.add_middleware(ServerMiddleware, outer_app=app, adapter=app.state.kvferry)
        add_route(app)
        add_report_route(app)
        add_rendering_routes(app)
    original(args, app, *rest, **options)
