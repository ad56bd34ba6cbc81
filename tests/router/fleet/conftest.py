import contextlib

import pytest

from kvferry.types import Role
from tests.fakes.sidecar import fake_sidecar
from tests.router.fleet.pods import Pods


@pytest.fixture(params=["vllm", "sglang"])
async def pods(request, monkeypatch):
    for module in ("fleet.registry", "backends.proxy.backend"):
        monkeypatch.setattr(f"kvferry.router.{module}._RETENTION_SECONDS", -1)
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.05)
    async with fake_sidecar("template", Role.DECODE) as template, contextlib.AsyncExitStack() as stack:
        yield Pods(request.param, stack, template)
