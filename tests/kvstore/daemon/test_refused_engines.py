"""A sidecar announces why it refused its engine, and routers show that until the engine attaches."""

import contextlib
from dataclasses import replace
from unittest import mock

import pytest

from kvferry.clock import SystemClock
from kvferry.common.metrics import Metrics
from kvferry.control import OpenPool, OpenRank, PoolPurpose
from kvferry.errors import MemoryUnavailableError, NoWorkersError, OverloadedError
from kvferry.kvstore.daemon.sidecar import Sidecar
from kvferry.kvstore.directory.node_json import node_from_json, node_to_json
from kvferry.proto.codec import api
from kvferry.router.cluster import Cluster
from kvferry.router.scheduling.policy import Demand, Failures
from kvferry.types import Role
from kvferry.workers.attachment import request_pool
from tests.fakes.cluster import serving
from tests.kvstore.daemon.cluster import cluster_in
from tests.support.daemons import LAYOUT, Worker, eventually, worker_info

REASON = "the sidecar d refused its engine: the block pool cannot hold the engine's blocks"


@contextlib.asynccontextmanager
async def attach(folder, *, kind="vllm", rank=0, tp_size=1, num_blocks=4):
    pools = await request_pool(folder / "d", api.OPEN_RANK, OpenRank(kind, rank, rank, tp_size, wants_store=False))
    info = replace(worker_info(layout=replace(LAYOUT, blocks=num_blocks)), target="")
    async with Worker(folder / "d" / pools.transfer, info):
        yield


async def expect_refusal(folder, error=MemoryUnavailableError, **options):
    with pytest.raises(error):
        async with attach(folder, num_blocks=100_000, **options):
            pass


@pytest.mark.parametrize("kind", ["vllm", "sglang"])
async def test_readiness_endpoint_and_request_errors_say_why_the_sidecar_refused_an_engine_until_it_attaches(kind, tmp_path):
    async with cluster_in(tmp_path) as cluster, serving([], wait_ready=False) as router:

        async def shows_reason(is_expected):
            for node in await cluster.directory.nodes():
                await router.directory.announce(node_from_json(node_to_json(node)), 600)
            return (REASON in (await router.http.get("/ready")).text) is is_expected

        await cluster.sidecar("d", role=Role.DECODE, engine_url="none")
        await expect_refusal(tmp_path, kind=kind)
        await eventually(lambda: shows_reason(True), "the reason is shown")
        ready = (await router.http.get("/ready")).json()
        response = await router.complete()
        assert response.status_code == 503
        for text in (ready["why"], ready["warnings"][0], response.json()["error"]["message"]):
            assert REASON in text
            assert "--pool-bytes" in text
        async with attach(tmp_path, kind=kind):
            await eventually(lambda: shows_reason(False), "the reason is cleared")


@pytest.mark.parametrize("kind", ["vllm", "sglang"])
async def test_no_workers_error_says_why_the_sidecar_refused_its_engine(kind, tmp_path):
    async with cluster_in(tmp_path) as cluster:
        sidecar = await cluster.sidecar("d")
        await expect_refusal(tmp_path, kind=kind)
        router = Cluster(None, None, SystemClock(), Metrics())
        router.registry.set_nodes([sidecar.describe()])
        with pytest.raises(NoWorkersError, match=REASON):
            await router.acquire(Demand("tiny", engine=kind, needs_handoff=kind == "sglang"), Failures(), deadline=0)


@pytest.mark.parametrize("successor", [{"rank": 1, "tp_size": 2}, {"rank": 0, "tp_size": 1}])
async def test_sidecar_reports_a_ranks_attach_error_until_that_rank_attaches_or_the_tp_size_changes(successor, tmp_path):
    async with cluster_in(tmp_path) as cluster:
        sidecar = await cluster.sidecar("d")

        async def is_vacant():
            return sidecar.state.session_or_none is None

        await expect_refusal(tmp_path, rank=1, tp_size=2)
        async with attach(tmp_path, tp_size=2):
            assert "d.rank1" in sidecar.describe().attach_error
        await eventually(is_vacant, "rank 0 has detached")
        async with attach(tmp_path, **successor):
            assert not sidecar.describe().attach_error


async def test_sidecar_status_shows_no_attach_error_after_it_refuses_a_second_engine(tmp_path):
    async with cluster_in(tmp_path) as cluster:
        sidecar = await cluster.sidecar("d")
        async with attach(tmp_path):
            await expect_refusal(tmp_path, OverloadedError)
            assert not sidecar.describe().attach_error


@pytest.mark.parametrize(
    ("method", "opening"),
    [(api.OPEN_RANK, OpenRank("vllm", 0, 0, 1, wants_store=True)), (api.OPEN_POOL, OpenPool(PoolPurpose.STORE, 0, 0))],
)
async def test_sidecar_reports_an_attach_error_if_it_cannot_allocate_memory_for_the_kv_store(
    method, opening, tmp_path, monkeypatch
):
    async with cluster_in(tmp_path) as cluster:
        sidecar = await cluster.sidecar("d", store_bytes=1 << 20)
        monkeypatch.setattr(Sidecar, "_allocate", mock.AsyncMock(side_effect=MemoryUnavailableError("out of memory")))
        with pytest.raises(MemoryUnavailableError):
            await request_pool(tmp_path / "d", method, opening)
        assert "out of memory" in sidecar.describe().attach_error
