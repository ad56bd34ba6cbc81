import contextlib

import pytest

from kvferry.clock import SystemClock
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.types import Role
from tests.fakes.node import FakeNode
from tests.router.fleet.pods import Pods


@pytest.fixture(params=["vllm", "sglang"])
async def pods(request, model_dir, hub, monkeypatch):
    for module in ("fleet.registry", "backends.proxy.backend"):
        monkeypatch.setattr(f"kvferry.router.{module}._RETENTION_SECONDS", -1)
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.05)
    node = FakeNode("template", Role.DECODE, model_dir, hub)
    await node.start(EmbeddedDirectory(SystemClock()))
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(node.die)
        yield Pods(request.param, stack, node.info)
