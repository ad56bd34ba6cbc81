"""``kvferry blocks erase`` erases what it was given, and describes the rest correctly."""

from dataclasses import replace

import pytest

from kvferry.cli import blocks
from kvferry.cli.admin_client import RouterApi
from kvferry.errors import ConfigError
from kvferry.keys import Fingerprint
from kvferry.kvstore.daemon.erasing.eraser import Eraser
from kvferry.kvstore.disk.records import tenant_of
from kvferry.kvstore.order.floors import Scope
from kvferry.kvstore.order.messages import TierErasure
from kvferry.proto import admin_pb2 as pb
from tests.kvstore.daemon.erasing.markers import NUM_BLOCKS, count_hits, put
from tests.workers.conftest import SPEC, open_mooncake, wait_until  # noqa: F401

# ruff: noqa: F811


def test_erase_distinguishes_tenant_names_that_differ_by_a_trailing_space(erase, start):
    sidecar = start()
    put(sidecar, "acme")
    put(sidecar, "acme ")
    erase([sidecar], "--tenant=acme ")
    assert count_hits(sidecar, "acme ") == 0
    assert count_hits(sidecar, "acme") == NUM_BLOCKS


def test_erased_blocks_are_counted_separately_for_each_tenant(erase, start):
    sidecar = start()
    put(sidecar, "acme", 0)
    put(sidecar, "acme", 1)
    put(sidecar, "globex")
    wait_until(lambda: sidecar.status("store0").disk.blocks == 3 * NUM_BLOCKS)
    erase([sidecar], "--tenant=acme")
    assert f"disk {NUM_BLOCKS}," in erase([sidecar], "--tenant=globex")[1]
    order = sidecar.ordering.order
    tiers = [report(order.floors.get(Scope(tenant_of("acme")))) for report in order.reporters]
    assert sum(each.num_erased for each in tiers if each.tier == "disk") == 2 * NUM_BLOCKS


@pytest.mark.parametrize("flag", ["--tenant", "--model", "--weights"])
def test_erase_of_a_name_that_is_not_utf8_is_refused(erase, tmp_path, flag):
    with pytest.raises(ConfigError, match="UTF-8"):
        blocks.run(["erase", "--yes", f"--daemon=unix:{tmp_path}/unused.sock", flag, "caf\udce9"])


def test_erase_command_does_not_report_data_put_through_the_mooncake_api_as_kv_of_an_earlier_checkpoint(
    erase, start, open_mooncake
):
    sidecar = start()
    store = open_mooncake(sidecar)
    store.put("key", b"value")
    wait_until(lambda: sidecar.status("store0").disk.blocks)
    store.close()
    sidecar.stop()
    sidecar.start()
    assert "checkpoints" not in erase([sidecar], f"--weights={'f' * 16}")[1]


def test_erase_through_the_router_fails_and_lists_the_instances_whose_sidecars_it_cannot_reach(erase, start, monkeypatch):
    sidecar = start()

    async def list_targets(_):
        return {"store": sidecar.node.control}

    async def send(_, method, request):
        if method == "GetSession":
            return pb.GetSessionResponse()
        instances = [{"name": "store", "pools": [{}]}, {"name": "http://listed"}, {"name": "stopped", "state": "gone"}]
        return pb.ListInstancesResponse(instances=instances)

    monkeypatch.setattr(RouterApi, "list_targets", list_targets)
    monkeypatch.setattr(RouterApi, "send", send)
    status, output = erase([], "--everything")
    assert status == 1
    assert "1 of 3 sidecars done" in output
    assert "http://listed: the router does not know its sidecar" in output
    assert "stopped: it is stopped" in output
    assert "The engines of http://listed keep their own prefix caches" in output


def test_erase_counts_the_blocks_of_a_bucket_once_even_if_several_sidecars_share_it(erase, start, monkeypatch):
    def report(eraser, _):
        return TierErasure(eraser.tier, is_done=True, num_unattributed=16 if eraser.tier in ("disk", "object store") else 0)

    monkeypatch.setattr(Eraser, "report", report)
    _, output = erase([start("a"), start("b")], "--tenant=acme")
    assert "(disk 32, object store 16) without a tenant" in output


HICACHE = replace(SPEC, model=Fingerprint("model", "weights", "float16, HiCache page_first"))


def test_erase_of_a_tenant_removes_the_hicache_pages_that_name_no_tenant(erase, start):
    sglang = start("sglang")
    vllm = start("vllm")
    put(sglang, "", spec=HICACHE)
    put(sglang, "globex", spec=HICACHE)
    put(vllm, "")
    wait_until(lambda: sglang.status("store0").disk.blocks == 2 * NUM_BLOCKS)
    assert erase([sglang, vllm], "--tenant=acme")[0] == 0
    assert count_hits(sglang, "", spec=HICACHE) == 0
    assert count_hits(sglang, "globex", spec=HICACHE) == NUM_BLOCKS
    assert count_hits(vllm, "") == NUM_BLOCKS


def test_erase_of_a_tenant_fails_while_blocks_of_an_unknown_engine_name_no_tenant(erase, start):
    sidecar = start()
    put(sidecar, "", spec=HICACHE)
    sidecar.stop()
    sidecar.start()
    status, output = erase([sidecar], "--tenant=acme")
    assert status == 1
    assert HICACHE.fingerprint.digest() in output
    assert erase([sidecar], "--no-tenant")[0] == 0
    assert erase([sidecar], "--tenant=acme")[0] == 0
