"""JSON encoding of node announcements, as stored in Redis.

The parser validates known fields and accepts unknown ones, so that nodes of different releases can discover each other.
"""

from __future__ import annotations

import json
from functools import lru_cache
from typing import Any

from kvferry.handoff import DataEndpoint
from kvferry.keys import Fingerprint
from kvferry.layout import Layout
from kvferry.node import EngineInfo, HandoffFormat, NodeInfo, WorkerInfo
from kvferry.types import Incarnation, NodeAddress, NodeId, Role

__all__ = ["node_from_json", "node_to_json"]

_NODE: dict[str, type] = {"node": str, "incarnation": str, "control": str, "host": str, "unix": str, "tcp": str}
_OPTIONAL: dict[str, type] = dict.fromkeys(
    (
        "sidecar",
        "rack",
        "key_salt",
        "store_error",
        "rdma_error",
        "attach_error",
        "loop_error",
        "memory_error",
        "report_error",
    ),
    str,
)
_ENGINE: dict[str, type] = {"kind": str, "url": str, "tp_size": int, "worker": dict}
_WORKER: dict[str, type] = {
    "role": str,
    "target": str,
    "model": str,
    "model_dir": str,
    "context": int,
    "layout": str,
    "fingerprint": str,
}
_WORKER_OPTIONAL: dict[str, type] = {"nvlink_domain": str, "device_path": str}
# Parsed layouts and fingerprints are cached, because most nodes of a fleet have the same ones.
_parse_layout = lru_cache(maxsize=64)(Layout.from_json)
_parse_fingerprint = lru_cache(maxsize=64)(Fingerprint.from_json)


def node_to_json(node: NodeInfo) -> str:
    return json.dumps(
        {
            "node": node.address.node,
            "incarnation": node.address.incarnation,
            "control": node.control,
            "host": node.endpoint.host,
            "unix": node.endpoint.unix,
            "tcp": node.endpoint.tcp,
            "worker": node.worker and _encode_worker(node.worker),
            # The following fields are omitted when unset, because the oldest releases reject fields that they do not know.
            **({"draining": True} if node.draining else {}),
            **({"engine": _encode_engine(node.engine)} if node.engine else {}),
            **({"stalled_peers": node.stalled_peers} if node.stalled_peers else {}),
            **{name: value for name in _OPTIONAL if (value := getattr(node, name))},
        }
    )


def node_from_json(text: str | bytes) -> NodeInfo:
    """Parse the output of :func:`node_to_json`. Raises ValueError if it is malformed."""
    raw = json.loads(text)
    worker, draining = (raw.pop("worker", None), raw.pop("draining", False)) if isinstance(raw, dict) else (None, False)
    _require_shape({"draining": draining}, {"draining": bool})
    _require_shape(raw, _NODE)
    optional = {name: raw.get(name, "") for name in _OPTIONAL}
    _require_shape(optional, _OPTIONAL)
    return NodeInfo(
        address=NodeAddress(NodeId(raw["node"]), Incarnation(raw["incarnation"])),
        control=raw["control"],
        endpoint=DataEndpoint(host=raw["host"], unix=raw["unix"], tcp=raw["tcp"]),
        worker=None if worker is None else _decode_worker(worker),
        draining=draining,
        engine=None if raw.get("engine") is None else _decode_engine(raw["engine"]),
        stalled_peers=_read_strings(raw, "stalled_peers"),
        **optional,
    )


def _encode_engine(engine: EngineInfo) -> dict[str, Any]:
    return {"kind": engine.kind, "url": engine.url, "tp_size": engine.tp_size, "worker": _encode_worker(engine.worker)}


def _decode_engine(raw: Any) -> EngineInfo:
    _require_shape(raw, _ENGINE)
    return EngineInfo(raw["kind"], raw["url"], raw["tp_size"], _decode_worker(raw["worker"]))


def _encode_worker(worker: WorkerInfo) -> dict[str, Any]:
    return {
        "role": worker.role.value,
        "target": worker.target,
        "model": worker.model,
        "model_dir": worker.model_dir,
        "context": worker.context,
        "layout": worker.layout.to_json(),
        "fingerprint": worker.fingerprint.to_json(),
        **({"kv_settings": worker.kv_settings} if worker.kv_settings else {}),
        **({"target_format": _encode_format(worker.target_format)} if worker.target_format else {}),
        **({"resharded_format": _encode_format(worker.resharded_format)} if worker.resharded_format else {}),
        **{name: value for name in _WORKER_OPTIONAL if (value := getattr(worker, name))},
    }


def _decode_worker(raw: Any) -> WorkerInfo:
    _require_shape(raw, _WORKER)
    optional = {name: raw.get(name, "") for name in _WORKER_OPTIONAL}
    _require_shape(optional, _WORKER_OPTIONAL)
    return WorkerInfo(
        role=Role(raw["role"]),
        target=raw["target"],
        model=raw["model"],
        model_dir=raw["model_dir"],
        context=raw["context"],
        layout=_parse_layout(raw["layout"]),
        fingerprint=_parse_fingerprint(raw["fingerprint"]),
        kv_settings=_read_strings(raw, "kv_settings"),
        target_format=_decode_format(raw["target_format"]) if "target_format" in raw else None,
        resharded_format=_decode_format(raw["resharded_format"]) if "resharded_format" in raw else None,
        **optional,
    )


def _encode_format(kv_format: HandoffFormat) -> dict[str, str]:
    return {"layout": kv_format.layout.to_json(), "fingerprint": kv_format.fingerprint.to_json()}


def _decode_format(raw: Any) -> HandoffFormat:
    _require_shape(raw, {"layout": str, "fingerprint": str})
    return HandoffFormat(_parse_layout(raw["layout"]), _parse_fingerprint(raw["fingerprint"]))


def _read_strings(raw: dict[str, Any], name: str) -> tuple[str, ...]:
    values = raw.get(name, [])
    if not isinstance(values, list) or not all(isinstance(each, str) for each in values):
        raise ValueError(f"{name} is not a list of strings")
    return tuple(values)


def _require_shape(raw: Any, shape: dict[str, type]) -> None:
    if not isinstance(raw, dict) or any(type(raw.get(name)) is not kind for name, kind in shape.items()):
        raise ValueError(f"not an object with the fields {', '.join(f'{name}: {kind.__name__}' for name, kind in shape.items())}")
