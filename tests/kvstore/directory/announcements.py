"""Builds the entries that nodes announce to a directory, and waits for their effect."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from kvferry.handoff import DataEndpoint
from kvferry.keys import Fingerprint
from kvferry.layout import DType, Layout
from kvferry.node import NodeInfo, WorkerInfo
from kvferry.types import Incarnation, NodeAddress, NodeId, Role

LAYOUT = Layout(layers=2, tensors=2, heads=1, head_dim=4, dtype=DType.FLOAT32, block_tokens=4, blocks=9)
WORKER = WorkerInfo(Role.BOTH, "127.0.0.1:9", "tiny", "/models/tiny", 128, LAYOUT, Fingerprint("llama", "r1", "float32"))


def node(name: str, incarnation: str = "00000000000000aa", worker: WorkerInfo | None = WORKER) -> NodeInfo:
    address = NodeAddress(NodeId(name), Incarnation(incarnation))
    return NodeInfo(address, "127.0.0.1:1", DataEndpoint("host", "/run/data.sock", "127.0.0.1:2"), worker)


async def until(condition: Callable[[], Awaitable[bool]]) -> None:
    """Wait for what another process does; the test's own timeout bounds it."""
    while not await condition():  # noqa: ASYNC110 - nothing in this process could set an event
        await asyncio.sleep(0.02)
