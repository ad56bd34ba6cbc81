"""A router without Redis keeps the wanted weights, the adapters and the audit log across a restart, even if no instance runs."""

import contextlib

import pytest

from kvferry.clock import SystemClock
from kvferry.common.metrics import Metrics
from kvferry.errors import ConfigError
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.proto import admin_pb2 as pb
from kvferry.proto.codec.channels import Channels
from kvferry.router.admin.operations import OperationLog
from kvferry.router.cluster import Cluster
from kvferry.router.shared.saved import SavedTopics
from kvferry.router.shared.state import SharedState
from kvferry.security.state import StateDirectory
from tests.fakes.adapters import AdapterEngine
from tests.fakes.cluster import eventually
from tests.fakes.vllm import listening, router_process
from tests.fakes.weights import UpdatableEngine, write_checkpoint

ADMIN = {"authorization": "Bearer operator"}
FLAGS = ("--admin-key=operator", "--scale-to-zero=m")


class Pod:
    """An address at which an engine may run."""

    def __init__(self, engine):
        self.engine = engine

    async def handle(self, request):
        if self.engine is None:
            request.transport.abort()
            raise ConnectionResetError
        return await self.engine.handle(request)


@contextlib.asynccontextmanager
async def restarted_at_zero(engine, path, body):
    """Make an operator's call, stop the engine, and restart the router. Yield that router and the empty pod."""
    pod = Pod(engine)
    async with listening(pod) as url:
        async with router_process([url], [url], extra=FLAGS) as router:
            assert (await router.post("/v1/completions", json={"model": "m", "prompt": "a"})).status_code == 200
            (await router.post(path, json=body, headers=ADMIN)).raise_for_status()
            pod.engine = None
        async with router_process([url], [url], extra=FLAGS) as router:
            yield router, pod


@pytest.mark.slow
async def test_first_instance_after_the_restart_serves_only_the_wanted_weights(tmp_path):
    update = {"version": "step-1", "checkpoint": write_checkpoint(tmp_path / "step-1", 1)}
    async with restarted_at_zero(UpdatableEngine("vllm", "decode", {}), "/admin/api/UpdateWeights", update) as (router, pod):
        pod.engine = UpdatableEngine("vllm", "decode", {})
        assert (await router.post("/v1/completions", json={"model": "m", "prompt": "a"})).status_code == 200
        assert set(pod.engine.served) == {1}


@pytest.mark.slow
async def test_first_instance_after_the_restart_gets_the_adapters():
    def start_engine():
        return AdapterEngine("vllm", "decode", "m", {"/a": "first"}, {})

    load = {"lora_name": "tuned", "lora_path": "/a"}
    async with restarted_at_zero(start_engine(), "/v1/load_lora_adapter", load) as (router, pod):
        assert [each["id"] for each in (await router.get("/v1/models")).json()["data"]] == ["m", "tuned"]
        pod.engine = start_engine()
        await eventually(lambda: pod.engine.read("tuned") == "first", "the adapter is loaded", 60)


def start_audit_log(path):
    cluster = Cluster(EmbeddedDirectory(SystemClock()), Channels(SystemClock(), 60), SystemClock(), Metrics())
    operations = OperationLog(lambda _: None, peers=cluster.peers, shared=cluster.shared)
    cluster.shared.restore(SavedTopics(StateDirectory(path), "fleet"))
    return cluster.shared, operations


async def test_restart_keeps_the_audit_log_and_fails_the_actions_that_it_has_interrupted(tmp_path):
    shared, operations = start_audit_log(tmp_path)
    operations.record(pb.Operation(id="1", time=1, action="evict", state="succeeded"))
    operations.record(pb.Operation(id="2", time=2, action="migrate", state="running"))
    await shared.flush()
    _, restored = start_audit_log(tmp_path)
    listed = restored.list_operations(pb.ListOperationsRequest()).operations
    assert [(each.action, each.state) for each in listed] == [("migrate", "failed"), ("evict", "succeeded")]


def start_state(path, prefix="fleet"):
    shared = SharedState()
    topic = shared.add_durable_topic("values", int, 600, 10)
    shared.restore(SavedTopics(StateDirectory(path), prefix))
    return shared, topic


async def test_restart_keeps_the_values_versions_and_expiries_of_its_own_fleet(tmp_path):
    shared, topic = start_state(tmp_path)
    topic.put("kept", 1, version=5)
    topic.put("expired", 2, seconds=0)
    topic.put("removed", 3)
    topic.remove("removed")
    await shared.flush()
    _, restored = start_state(tmp_path)
    restored.put("kept", 0, version=4)
    assert restored.read() == {"kept": 1}
    assert restored.get_seconds_left("kept") <= 600
    assert start_state(tmp_path, "another")[1].read() == {}


async def test_unwritable_directory_is_reported_once_and_used_when_it_returns(tmp_path, caplog):
    path = tmp_path / "state"
    path.touch()
    shared, topic = start_state(path)
    topic.put("kept", 1)
    await shared.flush()
    assert caplog.text.count("a restart will lose") == 1
    path.unlink()
    await shared.flush()
    assert start_state(path)[1].read() == {"kept": 1}


def test_damaged_file_stops_the_router(tmp_path):
    (tmp_path / "fleet-values.json").write_text("[{")
    with pytest.raises(ConfigError, match="is damaged"):
        start_state(tmp_path)
