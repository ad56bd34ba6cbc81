"""JSON encoding of node announcements, as stored in Redis.

The parser validates known fields and ignores unknown ones. A field that has its default value is omitted.
"""

from __future__ import annotations

import json
from functools import lru_cache

from msgspec import Struct, convert, to_builtins
from msgspec.structs import asdict

from kvferry.handoff import DataEndpoint
from kvferry.keys import Fingerprint
from kvferry.layout import Layout
from kvferry.node import EngineInfo, HandoffFormat, NodeInfo, WorkerInfo
from kvferry.types import Incarnation, NodeAddress, NodeId, Role

# Parsed layouts and fingerprints are cached, because most nodes of a fleet have the same ones.
_parse_layout = lru_cache(maxsize=64)(Layout.from_json)
_parse_fingerprint = lru_cache(maxsize=64)(Fingerprint.from_json)


class _Format(Struct):
    layout: str
    fingerprint: str


class _Worker(Struct, omit_defaults=True):
    role: Role
    target: str
    model: str
    model_dir: str
    context: int
    layout: str
    fingerprint: str
    kv_settings: tuple[str, ...] = ()
    target_format: _Format | None = None
    resharded_format: _Format | None = None
    nvlink_domain: str = ""
    device_path: str = ""


class _Engine(Struct):
    kind: str
    url: str
    tp_size: int
    worker: _Worker


class _Node(Struct, omit_defaults=True):
    node: NodeId
    incarnation: Incarnation
    control: str
    host: str
    unix: str
    tcp: str
    worker: _Worker | None = None
    draining: bool = False
    engine: _Engine | None = None
    stalled_peers: tuple[str, ...] = ()
    unreachable_peers: tuple[str, ...] = ()
    sidecar: str = ""
    rack: str = ""
    key_salt: str = ""
    store_error: str = ""
    rdma_error: str = ""
    attach_error: str = ""
    loop_error: str = ""
    memory_error: str = ""
    report_error: str = ""


_ADDRESS_FIELDS = ("node", "incarnation", "host", "unix", "tcp")


def node_to_json(node: NodeInfo) -> str:
    fields = {name: getattr(node, name) for name in _Node.__struct_fields__ if name not in _ADDRESS_FIELDS}
    fields["worker"] = node.worker and _encode_worker(node.worker)
    if engine := node.engine:
        fields["engine"] = _Engine(engine.kind, engine.url, engine.tp_size, _encode_worker(engine.worker))
    address = node.address
    endpoint = node.endpoint
    stored = _Node(address.node, address.incarnation, host=endpoint.host, unix=endpoint.unix, tcp=endpoint.tcp, **fields)
    return json.dumps(to_builtins(stored))


def node_from_json(text: str | bytes) -> NodeInfo:
    """Parse the output of :func:`node_to_json`. Raises ValueError if it is malformed."""
    stored = convert(json.loads(text), _Node)
    fields = {name: value for name, value in asdict(stored).items() if name not in _ADDRESS_FIELDS}
    fields["worker"] = stored.worker and _decode_worker(stored.worker)
    if engine := stored.engine:
        fields["engine"] = EngineInfo(engine.kind, engine.url, engine.tp_size, _decode_worker(engine.worker))
    endpoint = DataEndpoint(host=stored.host, unix=stored.unix, tcp=stored.tcp)
    return NodeInfo(address=NodeAddress(stored.node, stored.incarnation), endpoint=endpoint, **fields)


def _encode_worker(worker: WorkerInfo) -> _Worker:
    fields = {name: getattr(worker, name) for name in _Worker.__struct_fields__}
    fields["layout"] = worker.layout.to_json()
    fields["fingerprint"] = worker.fingerprint.to_json()
    fields["target_format"] = _encode_format(worker.target_format)
    fields["resharded_format"] = _encode_format(worker.resharded_format)
    return _Worker(**fields)


def _decode_worker(stored: _Worker) -> WorkerInfo:
    fields = asdict(stored)
    fields["layout"] = _parse_layout(stored.layout)
    fields["fingerprint"] = _parse_fingerprint(stored.fingerprint)
    fields["target_format"] = _decode_format(stored.target_format)
    fields["resharded_format"] = _decode_format(stored.resharded_format)
    return WorkerInfo(**fields)


def _encode_format(kv_format: HandoffFormat | None) -> _Format | None:
    return _Format(kv_format.layout.to_json(), kv_format.fingerprint.to_json()) if kv_format else None


def _decode_format(stored: _Format | None) -> HandoffFormat | None:
    return HandoffFormat(_parse_layout(stored.layout), _parse_fingerprint(stored.fingerprint)) if stored else None
