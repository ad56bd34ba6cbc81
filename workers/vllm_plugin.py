"""The ``vllm.general_plugins`` entry point.

Every vLLM process loads it before it knows its configuration, so it must not change an engine that does not use kvferry. It
registers the connector, and leaves one hook that waits for the API server's arguments. The launchers are patched only if the
command line or ``KVFERRY_FEATURES`` chooses kvferry.
"""

import inspect
import multiprocessing
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from traceback import walk_stack
from typing import Any

from kvferry.common.interpreter import IS_CLIENT_ONLY


def register() -> None:
    """Let ``--kv-transfer-config`` name KvferryConnector without a module path. vLLM imports the class only if it is used."""
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

    with suppress(ValueError):  # The connector may already be registered, because vLLM can load a plugin more than once.
        KVConnectorFactory.register_connector("KvferryConnector", "kvferry.workers.vllm.connector", "KvferryConnector")
    if IS_CLIENT_ONLY:  # Importing the connector says why it cannot run. An engine that does not use it must still start.
        return
    # A Dynamo worker imports its table of protocols before it creates the engine's arguments, which is when vLLM loads plugins.
    if protocols := sys.modules.get("dynamo.vllm.kv_connector_protocols"):
        from kvferry.workers.stacks import dynamo

        dynamo.register(protocols)
    _prepare_identity()
    os.register_at_fork(after_in_child=partial(_prepare_identity, is_forked=True))  # vLLM loads no plugins after a fork.
    _start_features()


def _prepare_identity(*, is_forked: bool = False) -> None:
    """Note the checkpoint's files and hash them while vLLM loads them, because the connector is created only afterwards.

    An engine core or a worker starts with its configuration on the stack. A fork starts no thread, because it may be neither.
    """
    from kvferry.workers.vllm.compat.siblings import uses_kvferry

    configs = (frame.f_locals.get("vllm_config") for frame, _ in walk_stack(inspect.currentframe()))
    engine = next(filter(None, configs), None)
    if engine is not None and uses_kvferry(getattr(engine, "kv_transfer_config", None)):
        from kvferry.workers.vllm.identity.checkpoints import note_model_files, start_hashing_checkpoint

        note_model_files(engine)
        if not is_forked:
            start_hashing_checkpoint(engine)


def _start_features() -> None:
    from kvferry.common.protocol.features import OptionalFeature
    from kvferry.errors import ConfigError
    from kvferry.workers.engine_check import intercept
    from kvferry.workers.features.feature_set import FeatureSet
    from kvferry.workers.features.journal import open_journal
    from kvferry.workers.features.loops import report_failing_loops
    from kvferry.workers.features.selection import VARIABLE
    from kvferry.workers.vllm.compat import server, shutdown
    from kvferry.workers.vllm.compat.names import Place
    from kvferry.workers.vllm.features import ADAPTER

    open_journal()
    report_failing_loops()
    try:
        features = FeatureSet(ADAPTER)
    except ConfigError:
        if server.names_kvferry(sys.argv):
            raise
        return  # The variable may be meant for another engine. If this one has the connector, that raises the error.
    # An API server has imported this module by now, and builds its application later.
    builder = sys.modules.get("vllm.entrypoints.launchers.app")
    if os.environ.get(VARIABLE):
        server.copy_to_ray_actors(VARIABLE)
    is_child = multiprocessing.parent_process() is not None
    if os.environ.get(VARIABLE) or server.names_kvferry(sys.argv):
        if is_child:
            shutdown.guard_spawned_process()
        server.publish_api_server(sys.argv)
        if builder is not None or (server.is_serve_command(sys.argv) and not is_child):
            features.start(Place.LAUNCHER, None)
    elif builder is not None and not server.is_serve_command(sys.argv):
        shutdown.prepare_own_launcher()
    if OptionalFeature.API_SERVER not in features.left_out and hasattr(builder, "init_entrypoints_middleware"):
        intercept(builder, "init_entrypoints_middleware", _add_middleware)


def _add_middleware(original: Callable[..., None], /, args: Any, app: Any, *rest: Any, **options: Any) -> None:
    """If the engine uses kvferry, put its middleware and routes behind vLLM's authentication."""
    from kvferry.workers.vllm.compat.siblings import uses_kvferry

    if uses_kvferry(getattr(args, "kv_transfer_config", None)) and not hasattr(app.state, "kvferry"):
        from kvferry.workers.features.route import add_report_route
        from kvferry.workers.vllm.resume.server import ServerAdapter
        from kvferry.workers.vllm.roles.api_server import ServerMiddleware

        app.state.kvferry = ServerAdapter(app.state)
        app.add_middleware(ServerMiddleware, outer_app=app, adapter=app.state.kvferry)
        add_report_route(app)
    original(args, app, *rest, **options)
