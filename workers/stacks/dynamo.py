"""Tells NVIDIA Dynamo's prefill workers which ``kv_transfer_params`` the connector needs.

Dynamo looks each prefill's connector up in a table of protocols, and has no entry point for adding one.
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from kvferry.workers.vllm.compat.runtime import find_handoff_sibling

log = logging.getLogger(__name__)

_CONNECTOR = "KvferryConnector"


def register(protocols: Any) -> None:
    """Add KvferryConnector to ``protocols``, which is the module ``dynamo.vllm.kv_connector_protocols``."""
    table = getattr(protocols, "KV_CONNECTOR_PROTOCOLS", None)
    if table is None or "NixlConnector" not in table:
        log.warning("this Dynamo has no KV_CONNECTOR_PROTOCOLS with NixlConnector, so it may reject %s", _CONNECTOR)
        return
    if _CONNECTOR in table:
        return
    resolve = getattr(protocols, "_resolve_multi_connector_protocol", None)

    class KvferryProtocol(table["NixlConnector"]):  # type: ignore[misc,name-defined,valid-type]
        # In a MultiConnector, Dynamo prefers a child with produces_kv_transfer_params to LMCache, and refuses two such children.
        # The flag is therefore set only if Dynamo's choice can be patched to ignore kvferry beside NIXL.
        produces_kv_transfer_params = resolve is not None

        def decode_request_kv_transfer_params(self, prefill_response: Any) -> dict[str, Any]:
            # The connector returns None for a prompt that it cannot hand off. Dynamo's frontend would fail that request.
            return prefill_response.kv_transfer_params or {}

    table[_CONNECTOR] = KvferryProtocol
    if resolve is not None:
        protocols._resolve_multi_connector_protocol = partial(_resolve_children, resolve)


def _resolve_children(resolve: Callable[[Any, Any], Any], vllm_config: Any, parent: Any) -> Any:
    """Let Dynamo choose among a MultiConnector's children, without kvferry if that provides only the store."""
    if find_handoff_sibling(parent):
        extra = parent.kv_connector_extra_config
        parent = copy.copy(parent)
        others = [child for child in extra["connectors"] if child.get("kv_connector") != _CONNECTOR]
        parent.kv_connector_extra_config = extra | {"connectors": others}
    return resolve(vllm_config, parent)
