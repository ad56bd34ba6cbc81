"""The ``vllm.general_plugins`` entry point.

Every vLLM process loads it. It lives outside the connector's package, whose import rejects unsupported vLLM versions.
"""

import sys
from contextlib import suppress

__all__ = ["register"]


def register() -> None:
    """Let ``--kv-transfer-config`` name KvferryConnector without a module path. vLLM imports the class only if it is used."""
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

    with suppress(ValueError):  # It is already registered; vLLM may load a plugin more than once.
        KVConnectorFactory.register_connector("KvferryConnector", "kvferry.workers.vllm.connector", "KvferryConnector")
    # A Dynamo worker imports this module before it creates the engine's arguments, which is when vLLM loads plugins.
    if protocols := sys.modules.get("dynamo.vllm.kv_connector_protocols"):
        from kvferry.workers.stacks import dynamo

        dynamo.register(protocols)
