"""Calls from vLLM's API server to an engine core that is slow or has exited."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvferry.workers.vllm.compat import runtime


@pytest.fixture
async def core(monkeypatch):
    """The engine core's client in a server that has the connector."""
    monkeypatch.setattr(runtime, "_LIVENESS_SECONDS", 0.001)
    result = asyncio.Future()
    core = SimpleNamespace(result=result, _call_utility_async=lambda method, engine: result, ensure_alive=Mock())
    runtime.fail_calls_on_exit(core)
    return core


async def test_api_server_receives_the_result_of_a_slow_engine_core_call(core):
    asyncio.get_running_loop().call_later(0.02, core.result.set_result, b"changes")
    assert await core._call_utility_async("kvferry_read_cache", engine=0) == b"changes"


async def test_pending_call_fails_when_the_engine_exits(core):
    core.ensure_alive.side_effect = [None, RuntimeError("the engine is dead")]
    with pytest.raises(RuntimeError, match="dead"):
        await asyncio.wait_for(core._call_utility_async("kvferry_read_cache", engine=0), 10)
