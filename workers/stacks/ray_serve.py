"""Ray Serve LLM's connector backend for KvferryConnector. Importing this module needs ``ray[llm]``."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from ray import serve
from ray.llm._internal.serve.engines.vllm.kv_transfer.base import DefaultConnectorBackend
from ray.llm._internal.serve.engines.vllm.kv_transfer.factory import KVConnectorBackendFactory
from ray.serve import llm

from kvferry.workers.vllm.settings import settings_of

_SIDECAR_SETTINGS = frozenset({"sidecar", "socket_dir", "store_dir"})


class KvferryBackend(DefaultConnectorBackend):
    """Gives each replica its own sidecar. Requests follow Ray's default protocol, which is NIXL's."""

    def setup(self) -> None:
        """Complete the replica's settings before its engine starts. Raises ConfigError if they are invalid."""
        # Under MultiConnector this config is a copy, and only changes inside an existing extra config reach the engine.
        extra = self.kv_transfer_config.setdefault("kv_connector_extra_config", {})
        if _SIDECAR_SETTINGS.isdisjoint(extra):
            extra["sidecar"] = True
        if (options := settings_of(extra).sidecar) is not None:
            context = serve.get_replica_context()
            given: Mapping[str, Any] = extra["sidecar"] if isinstance(extra["sidecar"], Mapping) else {}
            prefix = options.get("node") or re.sub(r"[^A-Za-z0-9]+", "-", context.deployment)
            extra["sidecar"] = {**given, "node": f"{prefix}-{context.replica_id.unique_id}"}


def register() -> None:
    """Register the backend for the whole Ray cluster. Call this before deploying; a replica loads vLLM's plugins too late."""
    with suppress(ValueError):  # An earlier application may have registered the backend.
        KVConnectorBackendFactory.register_backend("KvferryConnector", f"{__name__}:{KvferryBackend.__name__}")


def build_pd_openai_app(pd_serving_args: dict[str, Any]) -> Any:
    """Register the backend and call Ray's builder of the same name. A Serve config names this as its ``import_path``."""
    register()
    return llm.build_pd_openai_app(pd_serving_args)
