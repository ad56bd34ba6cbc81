"""Detects that the connector runs inside vLLM's MultiConnector, which passes its children only their own configuration."""

from __future__ import annotations

from typing import Any

from kvferry.errors import ConfigError
from kvferry.workers.vllm.identity.hooks import find_caller

__all__ = ["find_handoff_sibling", "find_parent_config"]

# These read and write the same kv_transfer_params as kvferry, which MultiConnector treats as a fatal error.
_HANDOFF_CONNECTORS = ("Nixl", "MooncakeConnector", "MoRIIO", "P2p")


def find_parent_config() -> Any:
    """Return the ``KVTransferConfig`` of the MultiConnector that is constructing the caller, or None."""
    try:
        return find_caller("MultiConnector")._kv_transfer_config
    except ConfigError:
        return None


def find_handoff_sibling(parent: Any) -> str | None:
    """Return the name of another child that transfers KV from prefill to decode instances, if there is one."""
    children = parent.kv_connector_extra_config["connectors"] if parent else ()
    return next((name for child in children if (name := str(child.get("kv_connector"))).startswith(_HANDOFF_CONNECTORS)), None)
