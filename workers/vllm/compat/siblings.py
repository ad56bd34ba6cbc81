"""Decides whether another child of a MultiConnector hands off KV from prefill to decode instances.

Such a connector uses the same ``kv_transfer_params`` as kvferry, which MultiConnector treats as a fatal error. vLLM's API has no
flag for that. The API server, the scheduler and the ranks must all agree before the first request, so the class is inspected
without being instantiated.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from types import CodeType, FunctionType, ModuleType
from typing import Any

_CONNECTORS = "vllm.distributed.kv_transfer.kv_connector"
# The search of a connector's code for hand-off parameters skips these vLLM modules. All connectors share them, so a match there
# would say nothing about one connector.
_SHARED_MODULES = (f"{_CONNECTORS}.v1.base", f"{_CONNECTORS}.utils")
_ROLES = frozenset({"do_remote_prefill", "do_remote_decode"})
_PEER_FIELDS = frozenset({"remote_engine_id", "remote_block_ids", "remote_request_id", "remote_host", "transfer_id"})
# A process that cannot import a connector's class recognizes hand-off connectors by these name prefixes.
_KNOWN_PREFIXES = ("Nixl", "MooncakeConnector", "MooncakePull", "MoRIIO", "P2p")


def find_handoff_child(settings: Mapping[str, Any]) -> str | None:
    """Return the name of the first other connector that hands off KV, searching nested MultiConnector settings too."""
    for child in settings.get("connectors", ()):
        child_settings = child.get("kv_connector_extra_config") or {}
        if "connectors" in child_settings:
            if nested := find_handoff_child(child_settings):
                return nested
            continue
        name = str(child.get("kv_connector"))
        connector = _load_class(child)
        if name.startswith(_KNOWN_PREFIXES) if connector is None else hands_off(connector):
            return name
    return None


@cache
def hands_off(connector: type) -> bool:
    """Return whether a connector class, other than kvferry's, hands off KV through ``kv_transfer_params``.

    It does if it declares P2P as its cache hit source, if its ``request_finished`` mentions ``do_remote_prefill``, or if its code
    mentions both a ``do_remote_*`` flag and a field that names the peer, such as ``remote_engine_id``. A flag alone is not
    enough, because an offloading connector may read it only to skip hand-off requests.
    """
    if any(base.__module__ == "kvferry.workers.vllm.connector" for base in connector.__mro__):
        return False
    if getattr(getattr(connector, "_cache_hit_source", None), "name", None) == "P2P":
        return True
    used: set[str] = set()
    for function in _list_functions(connector):
        strings = {value for value in _list_references(function) if isinstance(value, str)}
        if function.__name__.startswith("request_finished") and "do_remote_prefill" in strings:
            return True
        used |= strings
    return bool(used & _ROLES and used & _PEER_FIELDS)


def _load_class(child: Mapping[str, Any]) -> type | None:
    try:
        from vllm.config import KVTransferConfig
        from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

        connector: type = KVConnectorFactory.get_connector_class(KVTransferConfig(**{"kv_role": "kv_both", **child}))
    except (ImportError, AttributeError, ValueError):
        # Ignore a connector class that cannot be loaded, because vLLM reports the error when it creates the connector.
        return None
    return connector


def _list_functions(connector: type) -> Iterator[FunctionType]:
    """Yield a connector's methods, and all code that they refer to in its own packages and among vLLM's connectors."""
    packages = {base.__module__.partition(".")[0] for base in connector.__mro__} - {"vllm", "abc", "builtins"}
    prefixes = tuple(f"{package}." for package in (*packages, _CONNECTORS))
    pending: list[object] = [connector]
    seen: set[object] = set()
    while pending:
        value = pending.pop()
        if isinstance(value, staticmethod | classmethod):
            value = value.__func__
        if not isinstance(value, type | FunctionType) or value in seen:
            continue
        seen.add(value)
        if value.__module__ in _SHARED_MODULES or not f"{value.__module__}.".startswith(prefixes):
            continue
        # Also visit the object's attributes, to reach the methods of a class and the original function behind a decorator.
        pending += vars(value).values()
        if isinstance(value, type):
            pending += value.__bases__
        else:
            yield value
            pending += _list_references(value)


def _list_references(function: FunctionType) -> Iterator[object]:
    """Yield the constants and globals that a function uses, including those that it takes from an imported module."""
    for constant in _flatten([function.__code__]):
        if not isinstance(constant, CodeType):
            yield constant
            continue
        for value in _flatten(map(function.__globals__.get, constant.co_names)):
            yield from map(vars(value).get, constant.co_names) if isinstance(value, ModuleType) else [value]


def _flatten(values: Iterable[object]) -> Iterator[object]:
    for value in values:
        yield value
        if isinstance(value, CodeType):
            yield from _flatten(value.co_consts)
        elif isinstance(value, tuple | frozenset):
            yield from _flatten(value)
