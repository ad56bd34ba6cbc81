"""The dashboard and ``verify`` say what a direct path would save."""

from dataclasses import replace

import pytest

from kvferry.cli.verify.results import RIGHT, judge_speed
from kvferry.handoff import HandoffOutcome, HandoffRecord, HandoffReport
from kvferry.node import NodeStatus
from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.control.fleet import Member, Pool
from kvferry.router.admin.direct_savings import suggest_direct_path
from kvferry.router.admin.overview import describe_cluster
from kvferry.types import Path, PoolCounts
from tests.fakes.discovery import change_worker

RANK_BYTES = 640 << 20  # 8,192 tokens of Llama 70B at TP4
ON_NVLINK = 'NVLink would save an estimated 21 of 24 ms per transfer: set "device_path": "auto" in kv_connector_extra_config on'


def make_instance(name, **fields):
    return pb.Instance(name=name, **{"engine": "vllm", "num_ranks": 4, "nvlink_domain": "a", "device_path": "staged", **fields})


def test_verify_names_the_saving_and_still_passes():
    answer = pb.AuditPromptResponse(path="shm", bytes=4 * RANK_BYTES, transfer_seconds=0.015, added_seconds=0.03)
    row = judge_speed("p → d", [answer], 0, (make_instance("p"), make_instance("d")))
    assert row.outcome == RIGHT
    assert f"{ON_NVLINK} p and d" in row.detail


def test_verify_does_not_fail_a_direct_pair_for_its_trial_of_staging():
    direct = pb.AuditPromptResponse(path="nixl", bytes=RANK_BYTES, transfer_seconds=0.015)
    trial = pb.AuditPromptResponse(path="tcp", bytes=RANK_BYTES, transfer_seconds=0.5)
    assert judge_speed("p → d", [direct, trial], 50e9).outcome == RIGHT
    assert judge_speed("p → d", [trial], 50e9).outcome != RIGHT


def test_pair_in_different_domains_would_save_the_copies():
    decode = make_instance("d", engine="sglang", nvlink_domain="b")
    suggestion = suggest_direct_path(make_instance("p", device_path="auto"), decode, "rdma", RANK_BYTES, 0.015)
    assert suggestion == "GPUDirect RDMA would save an estimated 9 of 24 ms per transfer: set KVFERRY_DEVICE_PATH=auto on d"


@pytest.mark.parametrize(
    ("fields", "path", "num_bytes", "seconds"),
    [
        pytest.param({}, "shm", 1 << 20, 0.001, id="small"),
        pytest.param({"device_path": ""}, "rdma", RANK_BYTES, 0.015, id="no GPU"),
        pytest.param({"device_path": "auto"}, "shm", RANK_BYTES, 0.015, id="already set"),
        pytest.param({"nvlink_domain": ""}, "tcp", RANK_BYTES, 0.5, id="no direct path"),
        pytest.param({"nvlink_domain": ""}, "rdma", RANK_BYTES, 0.2, id="slow NIC"),
        pytest.param({"features_off": [{"feature": "direct_path"}]}, "shm", RANK_BYTES, 0.015, id="ruled out"),
    ],
)
def test_nothing_is_suggested_that_would_not_help(fields, path, num_bytes, seconds):
    assert suggest_direct_path(make_instance("p", **fields), make_instance("d", **fields), path, num_bytes, seconds) == ""


async def test_announced_domains_reach_placement_and_the_dashboard(fleet):
    await fleet.add("p", "d")
    await change_worker(fleet, "p", nvlink_domain="host-a", device_path="auto")
    await change_worker(fleet, "d", nvlink_domain="host-a", device_path="staged")
    cluster = fleet.cluster.router.cluster
    instances = {each.instance.label: each.instance for each in cluster.registry.records.values()}
    assert (instances["p"].nvlink_domain, instances["d"].nvlink_domain) == ("host-a", "")

    report = HandoffReport("r", instances["p"].node.address, instances["d"].node.address, Path.SHM, 1, RANK_BYTES, 1, 0.015, 0)
    sent = NodeStatus(
        instances["p"].node, PoolCounts(0, 0, 0, 0, 0), (), (HandoffRecord(report, HandoffOutcome.COMPLETE, None, 0),)
    )
    statuses = {"p": sent, "d": replace(sent, info=instances["d"].node, handoffs=())}
    members = [Member(name, [Pool(name, "", status)]) for name, status in statuses.items()]
    parts = {name: getattr(cluster, name) for name in ("get_directory_error", "loading", "peers", "registry", "shared")}
    [link] = describe_cluster(members, {}, (), **parts).links
    assert link.state == "ready"
    assert link.suggestion.startswith(f"{ON_NVLINK} d,")
