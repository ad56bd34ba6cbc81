"""Builds the directory entries of the peers to which a sidecar may replicate."""

from __future__ import annotations

from kvferry.handoff import DataEndpoint
from kvferry.keys import Fingerprint
from kvferry.layout import DType, Layout
from kvferry.node import NodeInfo, WorkerInfo
from kvferry.types import Incarnation, NodeAddress, NodeId, Role

LAYOUT = Layout(layers=2, tensors=2, heads=2, head_dim=2, dtype=DType.FLOAT32, block_tokens=4)
WORKER = WorkerInfo(Role.PREFILL, "t:1", "m", "/nowhere", 64, LAYOUT, Fingerprint("m", "r", "float32"))


def node(name: str, host: str = "here", worker: WorkerInfo | None = WORKER, life: str = "1") -> NodeInfo:
    return NodeInfo(NodeAddress(NodeId(name), Incarnation(life)), f"{name}:1", DataEndpoint(host, "/d", "t:1"), worker)
