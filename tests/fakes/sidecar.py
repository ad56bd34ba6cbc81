"""A sidecar without memory, which announces a worker and answers GetStatus."""

import contextlib
import itertools

from kvferry.handoff import DataEndpoint
from kvferry.keys import Fingerprint
from kvferry.layout import DType, Layout
from kvferry.node import NodeInfo, NodeStatus, WorkerInfo
from kvferry.proto.codec import api, rpc
from kvferry.types import NodeAddress, PoolCounts

FINGERPRINT = Fingerprint(model="TinyForCausalLM", revision="r1", dtype="float32")

_NUM_BLOCKS = 64
_incarnations = itertools.count(1)


def describe_sidecar(name, role, control="", *, layers=2, fingerprint=FINGERPRINT):
    layout = Layout(layers, 2, 1, 8, DType.FLOAT32, 4, _NUM_BLOCKS)
    worker = WorkerInfo(role, control, "tiny", "/nowhere/tiny", 128, layout, fingerprint)
    address = NodeAddress(name, f"{next(_incarnations):08x}00000000")
    return NodeInfo(address, control, DataEndpoint("host", "/nowhere/data.sock", "127.0.0.1:1"), worker)


@contextlib.asynccontextmanager
async def fake_sidecar(name, role, **options):
    """Serve the status of an idle pool, and yield the sidecar's announcement."""

    async def get_status(*_):
        return NodeStatus(node, PoolCounts(free=_NUM_BLOCKS, owned=0, leased=0, quarantined=0, cached=3), (), ())

    server = await rpc.new_server([[(api.GET_STATUS, get_status)]])
    node = describe_sidecar(name, role, rpc.bind(server, "127.0.0.1:0"), **options)
    await server.start()
    try:
        yield node
    finally:
        await server.stop(0)
