"""Behaviour that is the same on every backend, over real HTTP with one prefill and one decode instance."""

import asyncio
import contextlib
import time

import pytest

from kvferry.types import Role
from tests.fakes.cluster import eventually, stream_events
from tests.fakes.sidecar import fake_sidecar
from tests.fakes.vllm import vllm_cluster
from tests.router.backends.reference.rig import routing
from tests.workers.reference.rig import Node, ScriptedModel


class SlowModel(ScriptedModel):
    step_seconds = 0.0

    def forward(self, kv, chunks, after_layer):
        end = time.monotonic() + self.step_seconds
        while time.monotonic() < end:
            after_layer()  # This ends a step that has been abandoned.
            time.sleep(0.01)
        return super().forward(kv, chunks, after_layer)


class Reference:
    def __init__(self, folder):
        self.folder = folder
        self.nodes = Node("p", Role.PREFILL, SlowModel()), Node("d", Role.DECODE, SlowModel())
        self.labels = [node.name for node in self.nodes]

    def start(self, **options):
        return routing(self.folder, *self.nodes, **options)

    def delay(self, prefill=0.0, token=0.0):
        self.nodes[0].model.step_seconds = prefill
        self.nodes[1].model.step_seconds = token

    def is_busy(self):
        return not all(node.is_idle for node in self.nodes)


class Vllm:
    @contextlib.asynccontextmanager
    async def start(self, **options):
        async with vllm_cluster([{"models": ("tiny",)}], [{"models": ("tiny",)}], **options) as router:
            self.servers = router.prefill + router.decode
            self.labels = [server.url for server in self.servers]
            yield router.cluster

    def delay(self, prefill=0.0, token=0.0):
        self.servers[0].token_seconds = prefill
        self.servers[1].token_seconds = token

    def is_busy(self):
        return any(server.running for server in self.servers)


@pytest.fixture(params=["reference", "vllm"])
def backend(request, tmp_path):
    return Reference(tmp_path) if request.param == "reference" else Vllm()


async def test_response_names_its_instances_and_metrics_count_the_request_and_its_tokens(backend):
    async with backend.start() as cluster:
        whole = (await cluster.complete(max_tokens=4)).json()
        *_, finish, usage = stream_events(await cluster.chat(max_tokens=4, stream=True, stream_options={"include_usage": True}))
        metrics = await cluster.metrics()
    for summary in (whole["kvferry"], finish["kvferry"]):
        assert [summary["prefill"], summary["decode"], summary["attempts"]] == [*backend.labels, 1]
    assert finish["kvferry"]["ttft_seconds"] > 0
    assert usage["usage"]["completion_tokens"] == 4
    assert 'kvferry_tokens_total{kind="completion"} 8.0' in metrics
    assert 'kvferry_requests_total{endpoint="chat_completions",outcome="ok"} 1.0' in metrics
    assert 'kvferry_nodes{role="decode",state="ready"} 1.0' in metrics


async def test_ready_endpoint_lists_instances_and_admin_endpoint_also_lists_sidecars(backend):
    async with backend.start() as cluster, fake_sidecar("store", Role.STORE) as store:
        await cluster.directory.announce(store, 600)
        await eventually(lambda: store in cluster.router.cluster.registry.nodes(), "the store is listed")
        state, ready = [(await cluster.http.get(path)).json() for path in ("/admin/state.json", "/ready")]
        assert (await cluster.http.get("/admin/", follow_redirects=True)).status_code == 200
    assert (ready["ready"], ready["whole"], ready["directory_only"]) == (True, True, False)
    assert [*ready["prefill"].values(), *ready["decode"].values()] == [True, True]
    assert {each["role"]: each["models"] for each in state["instances"]} == {"prefill": ["tiny"], "decode": ["tiny"]}
    assert (state["nodes"][-1]["node"], state["nodes"][-1]["pool"]["total"]) == ("store", 64)


async def test_models_are_listed_and_bad_requests_are_refused(backend):
    async with backend.start(max_body_bytes=1000) as cluster:
        assert (await cluster.http.get("/v1/models/tiny")).json()["id"] == "tiny"
        assert (await cluster.http.get("/v1/models/other")).status_code == 404
        assert (await cluster.complete(model="other")).status_code == 404
        assert (await cluster.http.post("/tokenize", json={"model": "tiny", "prompt": "a"})).status_code == 200
        assert (await cluster.http.post("/tokenize", content=b"[" * 900)).status_code == 400
        assert (await cluster.complete(prompt="x" * 1000)).status_code == 413
        assert (await cluster.http.get("/v1/completions")).headers["allow"] == "POST"


@pytest.mark.parametrize("limit", ["idle_timeout", "request_timeout"])
async def test_only_an_explicit_request_timeout_cuts_a_flowing_stream(backend, limit):
    async with backend.start(**{limit: 2.0}) as cluster:
        backend.delay(token=0.1)
        last = stream_events(await cluster.complete(prompt="a " * 25, max_tokens=27, ignore_eos=True, stream=True))[-1]
    assert last.get("error", {}).get("code") == ("deadline_exceeded" if limit == "request_timeout" else None)


@pytest.mark.parametrize("slow", ["prefill", "token"])
async def test_the_idle_timeout_ends_a_silent_request(backend, slow):
    async with backend.start(idle_timeout=1.0) as cluster:
        backend.delay(**{slow: 60})
        assert '"code":"deadline_exceeded"' in (await cluster.complete(stream=True)).text
        await eventually(lambda: not backend.is_busy(), "the engines have aborted the request")


@pytest.mark.parametrize("end", ["disconnect", "second signal", "--stop-seconds"])
async def test_an_aborted_request_frees_its_slot_and_its_instances(backend, end, caplog):
    caplog.set_level("INFO", "kvferry.router.app")
    stop_seconds = 0.01 if end == "--stop-seconds" else 60
    async with backend.start(max_requests=1, stop_seconds=stop_seconds) as cluster:
        backend.delay(prefill=60)
        running = asyncio.create_task(cluster.complete())
        await eventually(backend.is_busy, "the request is running")
        assert (await cluster.complete()).status_code == 429
        if end == "disconnect":
            running.cancel()
        else:
            if end == "second signal":
                cluster.router.stop()
            await cluster.stop()
            assert "the router is stopping" in (await running).text
            assert f"stopping: requests_in_flight=1 grace_seconds={stop_seconds}" in caplog.messages
            assert f"aborting requests: requests_in_flight=1 cause={end}" in caplog.messages
        await eventually(lambda: not backend.is_busy(), "the engines have aborted the request")
        assert [record.load for record in cluster.router.cluster.registry.records.values()] == [0, 0]


async def test_the_concurrency_limit_without_a_queue_scales_with_decode_instances(monkeypatch):
    monkeypatch.setattr("kvferry.router.admission.controller.REQUESTS_PER_DECODE", 2)
    hold = asyncio.Event()
    async with vllm_cluster([{"hold": hold}], [{}] * 3, max_queue=0, max_backlog=2.0) as router:
        running = [asyncio.create_task(router.ask()) for _ in range(6)]
        await eventually(lambda: len(router.prefill[0].asked) == 6, "all are admitted")
        assert (await router.ask()).status_code == 429
        hold.set()
        await asyncio.gather(*running)
