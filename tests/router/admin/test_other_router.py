"""The admin API and ``kvferry blocks`` on a router that gets no requests, over engines that have no API server."""

import asyncio

import pytest
from tokenizers import Tokenizer, models, pre_tokenizers

from kvferry.cli import main
from kvferry.config import Common, DaemonConfig
from kvferry.control import Acquire, OpenRank
from kvferry.errors import MemoryUnavailableError, PeerUnavailableError
from kvferry.kvstore.daemon.membership.directory_client import GrpcDirectory
from kvferry.proto.codec import api
from kvferry.types import Role
from tests.fakes.cluster import eventually, serving
from tests.fakes.stores import ADMIN_KEY, call, compute_keys, run_blocks, serve, store_fleet
from tests.kvstore.daemon.cluster import Cluster, hand_off
from tests.support.daemons import LAYOUT

TEXT = ("quickbrownfox" * 9)[: 3 * LAYOUT.block_tokens]


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.02)
    monkeypatch.setattr("kvferry.router.admin.watch._TIMEOUT_SECONDS", 30)
    monkeypatch.setattr(Common, "set_up_tool", lambda *_: None)


async def test_router_that_only_hosts_the_directory_lists_instances_and_handoffs_without_warnings(tmp_path):
    async with store_fleet(tmp_path) as fleet:
        cluster = Cluster(tmp_path, None, fleet.stack)
        registry = fleet.cluster.router.cluster.registry
        for name, role in (("p", Role.PREFILL), ("d", Role.DECODE)):
            await cluster.sidecar(name, role=role, engine_url="none")
        await hand_off(*await asyncio.gather(cluster.engine("p", 2), cluster.engine("d", 2)))
        await eventually(lambda: (len(registry.nodes()), sum(bool(each.engine) for each in registry.nodes())) == (4, 2), "listed")

        instances = (await fleet.admin("ListInstances"))["instances"]
        assert [tuple(each[key] for key in ("name", "role", "engine", "state", "numRanks", "url")) for each in instances] == [
            ("p", "prefill", "vllm", "ready", 2, ""),
            ("d", "decode", "vllm", "ready", 2, ""),
        ]
        overview = await fleet.admin("GetCluster")
        assert [each["message"] for each in overview["warnings"]] == []
        assert [(each["prefill"], each["decode"], each["path"], each["numFailed"]) for each in overview["links"]] == [
            ("p", "d", "shm", 0)
        ]
        assert (await fleet.admin("GetLinks"))["matrix"]["instances"] == ["d", "p"]
        assert (await fleet.http.get("/ready")).json()["directory_only"]
        assert 'kvferry_nodes{role="decode",state="ready"} 1' in await fleet.cluster.metrics()


@pytest.mark.parametrize("options", [{"engine_url": "none"}, {}], ids=["engine without a URL", "store alone"])
async def test_router_that_can_serve_no_instance_is_never_healthy(tmp_path, capsys, options):
    async def read_status():
        exit_code = await asyncio.to_thread(main, ["status", f"--router={fleet.cluster.url}"])
        return exit_code, " ".join(capsys.readouterr().out.split())

    async def is_failing():
        exit_code, text = await read_status()
        return exit_code == 1 and text.startswith("Failing:")

    async with store_fleet(tmp_path) as fleet:
        await fleet.add("p", is_announced=False, **options)
        exit_code, text = await read_status()
        assert (exit_code, text.partition(":")[0]) == (0, "Only observing")
        assert "answers every request with 503" in text

        for _ in range(3):
            assert (await fleet.http.post("/v1/completions", json={"model": "m", "prompt": "a"})).status_code == 503
        await eventually(is_failing, "the refused requests are reported")


async def test_router_without_inference_refuses_clients_and_serves_the_dashboard():
    async with serving([], wait_ready=False, no_inference=True) as cluster:
        for path in ("/v1/completions", "/v1/chat/completions", "/tokenize"):
            response = await cluster.http.post(path, json={"model": "m", "prompt": "a"})
            assert response.status_code == 403
            assert "--no-inference" in response.text
        assert (await cluster.http.get("/admin")).status_code == 200
        assert (await cluster.http.post("/admin/api/GetCluster", json={})).status_code == 200


async def test_prefix_search_tokenizes_text_locally_if_the_engine_has_no_url(tmp_path, capsys):
    async with store_fleet(tmp_path) as fleet:
        await fleet.add("p", is_announced=False, engine_url="none")
        await fleet.store("p", TEXT)
        assert "there is no model directory" in (await fleet.admin("LocatePrefix", prefix={"text": TEXT}))["message"]

        (tmp_path / "model").mkdir()
        tokenizer = Tokenizer(models.BPE({chr(byte): byte for byte in range(128)}, []))
        tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
        tokenizer.save(str(tmp_path / "model/tokenizer.json"))
        assert (await fleet.admin("LocatePrefix", prefix={"text": TEXT}))["key"] == compute_keys(TEXT)[-1].hex()
        [pinned] = await run_blocks(capsys, "pin", TEXT, f"--router={fleet.cluster.url}", f"--admin-key={ADMIN_KEY}")
        assert pinned["blocks"] == 3


async def test_tokens_saved_by_caching_are_counted_from_the_kv_stores_if_the_engine_url_is_unknown(tmp_path):
    async with store_fleet(tmp_path) as fleet:
        await fleet.add("p", tp_size=2, is_announced=False, engine_url="none")
        await fleet.store("p", TEXT[: 2 * LAYOUT.block_tokens])
        await fleet.workers["p"][0].call(api.ACQUIRE, Acquire("next/prefill", compute_keys(TEXT), 3))
        savings = await fleet.admin("GetSavings")
        blocks = {
            each["name"]: int(each["numTokens"]) // LAYOUT.block_tokens for each in savings["saved"] + savings["storeMisses"]
        }
        assert blocks == {"engine": 0, "memory": 2, "disk": 0, "peer": 0, "objects": 0, "never_stored": 1}
        assert "engine_url" in savings["notes"][0]


@pytest.mark.parametrize("is_plaintext", [False, True])
async def test_registering_at_the_routers_http_port_names_the_directory_listen_flag(tmp_path, request, is_plaintext):
    if is_plaintext:
        request.getfixturevalue("plaintext")
    if request.config.getoption("--router-tls"):
        pytest.skip("the hint needs a response in plain HTTP")
    async with store_fleet(tmp_path) as fleet:
        await fleet.add("p", is_announced=False, engine_url="none")
        directory = GrpcDirectory(fleet.cluster.url.removeprefix("http://"), 30)
        fleet.stack.push_async_callback(directory.close)
        with pytest.raises(PeerUnavailableError, match="--directory-listen"):
            await directory.announce(fleet.cluster.router.cluster.registry.nodes()[0], 1)


async def test_store_larger_than_memory_fails_with_a_hint_to_reduce_the_store_bytes_option(tmp_path, caplog):
    async with serve(DaemonConfig(node="p", socket_dir=tmp_path, pool_bytes=64 << 10, store_bytes=100 << 40)):
        assert "cannot hold the store" in caplog.text
        with pytest.raises(MemoryUnavailableError, match=r"Reduce store_bytes \(--store-bytes\), which is per rank"):
            await call(f"unix:{tmp_path}/control.sock", api.OPEN_RANK, OpenRank("vllm", 0, 0, 1, True))
        assert "the store cannot be created" in caplog.text
