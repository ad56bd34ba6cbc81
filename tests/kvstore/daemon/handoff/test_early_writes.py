"""A decode sidecar requests KV before it has opened the grant, so the write can arrive first."""

import asyncio

import pytest

from kvferry.config import PathPolicy
from kvferry.errors import ProtocolError
from kvferry.kvstore.daemon.handoff.plane import PoolPlane
from kvferry.kvstore.daemon.pools.holds import Holds
from kvferry.transfer.transports.native_link import NativeLink
from kvferry.types import Path
from kvferry.workers.vllm.metadata import Load
from tests.kvstore.daemon.cluster import BLOCKS, cluster_in, hand_off, offer
from tests.support.daemons import eventually


@pytest.fixture(params=[Path.SHM, Path.TCP])
async def engines(request, tmp_path, monkeypatch):
    """A prefill and a decode engine, whose sidecar opens a grant only well after the write has been submitted."""
    loop = asyncio.get_running_loop()
    unopened = []
    open_grants = PoolPlane.open_grants
    submit = NativeLink.submit

    def submit_and_open_later(link, *batches):
        while unopened:
            loop.call_soon_threadsafe(loop.call_later, 0.2, open_grants, unopened.pop())
        return submit(link, *batches)

    monkeypatch.setattr(PoolPlane, "open_grants", lambda plane: unopened.append(plane))  # noqa: PLW0108 - it is a method
    monkeypatch.setattr(NativeLink, "submit", submit_and_open_later)
    async with cluster_in(tmp_path) as cluster:
        for name in "pd":
            await cluster.sidecar(name, pool_bytes=1 << 20, path=PathPolicy((request.param,)))
        yield [await cluster.engine(name, 1) for name in "pd"]


async def test_write_that_overtakes_its_grant_waits_for_it(engines):
    assert await hand_off(*engines)


async def test_write_that_overtakes_a_refused_grant_changes_no_memory(engines, monkeypatch):
    def refuse(*_):
        raise ProtocolError("the blocks are in use")

    async def has_failed():
        return decode.take_finished([]).failed

    async def has_released():
        return prefill.take_finished([]).sent

    monkeypatch.setattr(Holds, "receive", refuse)
    [(prefill, source)], [(decode, target)] = engines
    source[:] = 1
    target[:] = 0

    decode.load([Load("r", offer(engines[0], "r"), BLOCKS, 0)])

    await eventually(has_failed, "failed", 60)
    await eventually(has_released, "released", 60)
    assert not target.any()
