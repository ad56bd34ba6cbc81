"""Failure injection at each step of RDMA set-up, with a mock pyverbs and a fake sysfs. No device is needed."""

import contextlib
import errno
import json
import os
import socket
import sys
from dataclasses import replace
from importlib.machinery import ModuleSpec
from operator import attrgetter, itemgetter
from types import ModuleType, SimpleNamespace
from unittest.mock import MagicMock, patch

import httpx
import numpy as np
import pytest

from kvferry.bench.transfer.sweep import list_variants
from kvferry.cli import main
from kvferry.cli.checks import rdma
from kvferry.clock import ManualClock
from kvferry.common.options import parse
from kvferry.config import DaemonConfig, PathPolicy
from kvferry.config.rdma_settings import DeviceList, Protection, RdmaSettings
from kvferry.errors import ConfigError, KvferryError
from kvferry.kvstore.daemon.main import serve
from kvferry.kvstore.daemon.monitoring.rdma_fallbacks import RdmaFallbacks
from kvferry.kvstore.directory.node_json import node_from_json, node_to_json
from kvferry.proto.codec import shared
from kvferry.router.admin.views import readiness
from kvferry.router.fleet.registry import Registry
from kvferry.transfer.verbs import connection, providers, registration
from kvferry.transfer.verbs.adapters import Adapters, allowed_ports
from kvferry.transfer.verbs.address import QueueAddress
from kvferry.transfer.verbs.connection import Adapter, sending_queue
from kvferry.transfer.verbs.constants import IBV_ACCESS_MW_BIND, IBV_ACCESS_REMOTE_WRITE, IBV_DEVICE_MEM_WINDOW_TYPE_2B
from kvferry.transfer.verbs.device import discover
from kvferry.transfer.verbs.selection import select_ports
from kvferry.transfer.verbs.served import ServedRail
from kvferry.transfer.verbs.watcher import PortWatcher
from kvferry.transfer.verbs.way import Way
from kvferry.types import Path
from tests.fakes.vllm import free_port
from tests.support.daemons import Worker, directory_server, eventually, rank_info
from tests.transfer.ferry_rig import LAYOUT, PATIENCE, Rig, send, spans_by_layer
from tests.transfer.verbs.rdma_machine import add_device, write

MEMORY = np.zeros(4096, np.uint8)
START_STEPS = [
    "discover",
    "device.Context",
    "context.query_device",
    "context.query_port",
    "pd.PD",
    "cq.CompChannel",
    "cq.CQ",
    "qp.QP",
    "mr.MR",
    "mr.MW",
    "pair.close",
    "context.close",
]
CONNECT_STEPS = ["cq.CQ", "qp.QP", "mr.MR", "connect_pair", "mr.MW", "wr.SendWR", "pair.post_send"]


class RdmaError(Exception):
    """Stands in for PyverbsRDMAError."""

    error_code = errno.ENOMEM


@pytest.fixture
def verbs(tmp_path, monkeypatch):
    """A host with one port and a pyverbs that, like version 59, has no ``enums`` module."""
    mock = MagicMock()
    package = ModuleType("pyverbs")
    package.__spec__ = ModuleSpec("pyverbs", None)
    package.__path__ = [str(tmp_path)]
    monkeypatch.setitem(sys.modules, "pyverbs", package)
    monkeypatch.setitem(sys.modules, "pyverbs.enums", None)
    for name in ("addr", "cq", "device", "mr", "pd", "pyverbs_error", "qp", "wr"):
        monkeypatch.setitem(sys.modules, f"pyverbs.{name}", getattr(mock, name))
    mock.pyverbs_error.PyverbsError = mock.pyverbs_error.PyverbsRDMAError = RdmaError
    mock.device.Context.return_value = mock.context
    limits = ("sge", "qp_wr", "cqe", "qp_rd_atom", "qp_init_rd_atom", "qp", "cq", "mr", "mr_size", "mw")
    mock.context.query_device.return_value = SimpleNamespace(**{f"max_{name}": 8192 for name in limits})
    mock.context.query_device.return_value.device_cap_flags = IBV_DEVICE_MEM_WINDOW_TYPE_2B
    mock.context.query_port.return_value = SimpleNamespace(lid=0, active_mtu=5)
    mock.qp.QPInitAttr.return_value.max_inline_data = 128
    mock.qp.QP.return_value = mock.pair
    mock.pair.qp_num = 7
    mock.cq.CQ.return_value.poll.return_value = 1, [SimpleNamespace(status=0)]

    monkeypatch.setattr(registration, "register_memory", lambda pd, _, nbytes, access: mock.mr.MR(pd, nbytes, access))
    monkeypatch.setattr(connection, "connect_pair", mock.connect_pair)
    monkeypatch.setattr("kvferry.transfer.verbs.routes.survey.try_pair", lambda *_: 0)
    monkeypatch.setattr(registration, "register_dma_buf", mock.mr.DmaBufMR)

    add_device(tmp_path, "mlx5_0", {0: ("10.0.1.1", "RoCE v2", "eth1")})
    mock.discover.return_value = discover(tmp_path)
    monkeypatch.setattr("kvferry.transfer.verbs.adapters.discover", mock.discover)
    monkeypatch.setattr("kvferry.transfer.verbs.watcher.discover", mock.discover)
    monkeypatch.setattr("kvferry.cli.checks.rdma.discover", mock.discover)
    monkeypatch.setattr("tests.transfer.transports.target_rig.PORTS", discover(tmp_path))
    return mock


def test_pyverbs_without_an_enums_module_is_usable(verbs):
    assert [str(port) for port in allowed_ports(PathPolicy.parse("rdma"), MEMORY)] == ["mlx5_0/1"]


@pytest.mark.parametrize("step", START_STEPS)
@pytest.mark.parametrize("kind", [RdmaError, TypeError, OSError, MemoryError])
def test_start_up_failure_falls_back_unless_rdma_is_required(step, kind, verbs, caplog):
    attrgetter(step)(verbs).side_effect = kind("injected")
    cause = "ulimit -l" if kind is RdmaError else f"{kind.__name__}: injected"
    assert allowed_ports(PathPolicy.AUTO, MEMORY) == ()
    (record,) = caplog.records
    assert "instead=shm, tcp" in record.message
    assert cause in record.message
    with pytest.raises(KvferryError, match=cause):
        allowed_ports(PathPolicy.parse("rdma"), MEMORY)


@pytest.mark.parametrize("module", ["pd", "cq", "qp", "mr"])
def test_automatic_transport_selection_skips_rdma_and_logs_why_if_a_pyverbs_import_fails(module, verbs, monkeypatch, caplog):
    monkeypatch.setitem(sys.modules, f"pyverbs.{module}", None)
    assert allowed_ports(PathPolicy.AUTO, MEMORY) == ()
    assert f"pyverbs.{module}" in caplog.text


@pytest.mark.parametrize("fault", ["for another Python", "with its own libibverbs"])
def test_libibverbs_is_called_directly_where_pyverbs_is_unusable(fault, verbs, tmp_path, monkeypatch):
    if fault == "with its own libibverbs":
        (tmp_path / "pyverbs.libs").mkdir()
        sys.modules["pyverbs"].__path__ = [str(tmp_path / "pyverbs")]
    else:
        monkeypatch.setitem(sys.modules, "pyverbs.device", None)
    with pytest.raises(KvferryError, match="mlx5_0/1 cannot be opened"):
        allowed_ports(PathPolicy.parse("rdma"), MEMORY)
    verbs.device.Context.assert_not_called()
    monkeypatch.setattr("kvferry.transfer.verbs.libibverbs.abi.load_library", MagicMock(side_effect=OSError("no such file")))
    with pytest.raises(ConfigError, match="apt-get install ibverbs-providers"):
        allowed_ports(PathPolicy.parse("rdma"), MEMORY)


def test_doctor_names_the_verbs_binding_and_how_to_get_pyverbs_even_without_a_device(verbs, monkeypatch):
    def check():
        return next(row for row in rdma.examine(0, False) if row.what == "pyverbs")

    verbs.discover.return_value = ()
    assert check().why.startswith("in use")
    assert not check().hint
    monkeypatch.setitem(sys.modules, "pyverbs.device", None)
    assert "ctypes" in check().why
    assert "pyverbs.device" in check().why
    assert "apt-get install python3-pyverbs" in check().hint
    assert "scripts/install-pyverbs" in check().hint


def test_device_is_closed_if_opening_fails_halfway(verbs):
    verbs.pd.PD.side_effect = RdmaError()
    assert allowed_ports(PathPolicy.AUTO, MEMORY) == ()
    verbs.context.close.assert_called_once()


def test_unknown_link_layer_does_not_hide_other_ports(tmp_path):
    add_device(tmp_path, "efa_0", {}, node="7: unspecified", link_layer="Unknown")
    add_device(tmp_path, "mlx5_0", {0: ("10.0.1.1", "RoCE v2", "eth1")})
    assert [port.device for port in discover(tmp_path)] == ["efa_0", "mlx5_0"]


@pytest.mark.parametrize("num_successes", [0, 1], ids=["at start-up", "at attachment"])
async def test_sidecar_keeps_serving_after_rdma_memory_registration_fails(num_successes, verbs, tmp_path, caplog):
    verbs.mr.MR.side_effect = [MagicMock()] * num_successes + [RuntimeError("injected")]
    socket = tmp_path / "directory.sock"
    config = DaemonConfig(node="n", socket_dir=tmp_path / "n", directory=f"unix:{socket}", pool_bytes=64 << 10)
    async with directory_server(socket), serve(config), Worker(config.socket_dir, rank_info()) as worker:
        assert worker.layout.blocks == rank_info().layout.blocks
    assert "RuntimeError: injected" in caplog.text


def hand_off(rig, break_rdma):
    """Hand off 20 tokens after RDMA has started and then broken. Verify the pages and return the report."""
    target = rig.target()
    source = rig.source(PathPolicy.parse("allow=rdma,tcp"))
    break_rdma()
    grant = target.gate.open(20)
    blocks = source.blocks(20)
    handoff = source.engine.open(target.ticket(grant), blocks, PATIENCE)
    send(handoff, spans_by_layer(grant, LAYOUT.layers))
    report = handoff.finish().result(PATIENCE)
    assert np.array_equal(target.pages(grant), source.pages(blocks, 20))
    return report


@pytest.mark.parametrize("step", CONNECT_STEPS)
def test_connection_failure_falls_back_to_tcp(step, verbs, tmp_path):
    with contextlib.closing(Rig(tmp_path)) as rig:
        report = hand_off(rig, lambda: attrgetter(step)(verbs).configure_mock(side_effect=TypeError("injected")))
    assert report.path is Path.TCP
    assert "TypeError: injected" in report.detail


def test_transfer_falls_back_to_tcp_if_the_receiver_times_out_binding_an_rdma_memory_window(verbs, tmp_path, monkeypatch):
    with contextlib.closing(Rig(tmp_path)) as rig:
        report = hand_off(rig, lambda: monkeypatch.setattr("kvferry.transfer.verbs.connection._REQUEST_SECONDS", 0))
    assert report.path is Path.TCP
    assert "cannot bind a memory window" in report.detail


@pytest.mark.parametrize("step", sorted({*START_STEPS, *CONNECT_STEPS, "wr.SGE"}))
def test_doctor_reports_an_error_in_any_step_of_verbs_setup(step, verbs, capsys):
    attrgetter(step)(verbs).side_effect = TypeError("injected")
    for flags, status in ((["--require=tcp"], 0), (["--require=rdma"], 1)):
        assert main(["doctor", "--json", "--port=0", "--pool-bytes=64KiB", *flags]) == status
        rows = [row for row in json.loads(capsys.readouterr().out)["rows"] if row["what"].startswith("RDMA")]
        assert {row["state"] for row in rows} == {"missing"}
        assert "TypeError: injected" in rows[0]["why"]


def test_nic_that_allocates_windows_but_advertises_only_type_1_is_refused_with_the_setting(verbs, caplog):
    verbs.context.query_device.return_value.device_cap_flags = 1 << 17  # As irdma reports for an E810.
    assert allowed_ports(PathPolicy.AUTO, MEMORY) == ()
    assert "--rdma-protection region" in caplog.text
    assert allowed_ports(PathPolicy.AUTO, MEMORY, RdmaSettings(protection=Protection.REGION))


def test_libibverbs_learns_of_huge_pages_before_a_device_is_opened(verbs, monkeypatch):
    monkeypatch.delenv("RDMAV_HUGEPAGES_SAFE", raising=False)
    seen = []
    verbs.device.Context.side_effect = lambda **_: seen.append(os.environ.get("RDMAV_HUGEPAGES_SAFE")) or verbs.context
    assert allowed_ports(PathPolicy.AUTO, MEMORY)
    assert set(seen) == {"1"}


def test_nic_without_memory_windows_is_used_only_if_the_rdma_protection_flag_is_set_to_region(verbs, caplog):
    verbs.mr.MW.side_effect = error = RdmaError("Failed to allocate MW")
    error.error_code = errno.EOPNOTSUPP
    assert allowed_ports(PathPolicy.AUTO, MEMORY) == ()
    assert "--rdma-protection region" in caplog.text
    (port,) = allowed_ports(PathPolicy.AUTO, MEMORY, RdmaSettings(protection=Protection.REGION))
    assert verbs.mr.MR.call_args.args[2] & (IBV_ACCESS_REMOTE_WRITE | IBV_ACCESS_MW_BIND) == IBV_ACCESS_REMOTE_WRITE
    released_peer = QueueAddress(1, 1, port.gids[0].raw, 0, 1024, 16)
    with contextlib.closing(Adapter(port)) as adapter, pytest.raises(ConfigError, match="Upgrade the sender"):
        ServedRail(Way(adapter, port.gids[0], []), released_peer)


@pytest.mark.parametrize(("partition", "index"), [({"pkey": 0x12}, 2), ({"pkey": 0x8012}, 2), ({"pkey_index": 1}, 1), ({}, 0)])
def test_configured_pkey_traffic_class_mtu_and_retry_settings_are_applied_to_the_queue_pair(verbs, tmp_path, partition, index):
    add_device(tmp_path, "ib0", {0: ("fe80::a:1", "IB/RoCE v1", "")}, link_layer="InfiniBand")
    verbs.context.query_port.return_value = SimpleNamespace(lid=9, active_mtu=5, pkey_tbl_len=4)
    verbs.context.query_pkey = lambda _, at: socket.htons([0x7FFF, 0x0012, 0x8012, 0][at])
    verbs.qp.QPAttr = SimpleNamespace
    settings = RdmaSettings(traffic_class=106, service_level=3, mtu=1024, timeout=20, retries=5, queue_depth=8192, **partition)
    port = replace(discover(tmp_path)[0], settings=settings)
    with contextlib.closing(Adapter(port)) as adapter:
        queue = sending_queue(adapter)
        queue.connect(replace(queue.address(port.gids[0]), mtu=4096), port.gids[0])
    assert (verbs.qp.QP.call_args.args[2].pkey_index, queue.capacity.sends) == (index, 8192)
    read = itemgetter("traffic_class", "sl", "dlid", "path_mtu", "timeout", "retry_cnt")
    assert read(verbs.connect_pair.call_args.kwargs) == (106, 3, 9, 3, 20, 5)
    for absent in ({"pkey": 0x13}, {"pkey_index": 3}):
        with pytest.raises(ConfigError, match=r"no partition key.*0x8012 at index 2"):
            Adapter(replace(port, settings=RdmaSettings(**absent)))


@pytest.fixture
def mlx5(verbs):
    """Size send queues as rdma-core's mlx5 provider does, and return a mock that lists the queue pairs it has created."""

    def create(_, init, __):
        cap = init.cap
        entry_bytes = -(-(192 + max(16 * cap.max_send_sge, cap.max_inline_data + 4)) // 64) * 64
        if cap.max_send_wr * entry_bytes > 32768 * 64:
            error = RdmaError("Failed to create QP")
            error.error_code = errno.EINVAL
            raise error
        init.max_inline_data = entry_bytes - 196
        created(cap.max_send_wr)
        return verbs.pair

    verbs.qp.QPCap = verbs.qp.QPInitAttr = SimpleNamespace
    verbs.qp.QP.side_effect = create
    created = MagicMock()
    vars(verbs.context.query_device.return_value).update(max_qp_wr=32768, max_cqe=1 << 22)
    connection._warn_once_of_depth.cache_clear()
    return created


@pytest.mark.parametrize(("requested", "depth"), [(6553, 6553), (6554, 6553), (8192, 6553), (32768, 6553), (4096, 4096)])
def test_queue_depth_is_fitted_to_the_device(verbs, mlx5, caplog, requested, depth):
    (port,) = allowed_ports(PathPolicy.parse("rdma"), MEMORY, RdmaSettings(queue_depth=requested))
    assert verbs.pair.close.call_count == mlx5.call_count
    with contextlib.closing(Adapter(port)) as adapter:
        assert sending_queue(adapter).capacity.sends == depth
        mlx5.reset_mock()
        assert sending_queue(adapter).capacity.inline >= 72
        mlx5.assert_called_once_with(depth)
    assert caplog.text.count(f"requested={requested} depth={depth}") == len(caplog.records) == (depth < requested)


def test_tuning_sweep_tries_only_queue_depths_that_mlx5_supports(mlx5, caplog):
    depths = [variant.apply(RdmaSettings()).queue_depth for variant in list_variants(RdmaSettings())]
    assert sorted(set(depths)) == [2048, 4096, 6144]
    for depth in set(depths):
        (port,) = allowed_ports(PathPolicy.parse("rdma"), MEMORY, RdmaSettings(queue_depth=depth))
        with contextlib.closing(Adapter(port)) as adapter:
            assert sending_queue(adapter).capacity.sends == depth
    assert not caplog.records


@pytest.mark.parametrize("is_installed", [False, True])
def test_sidecar_and_doctor_report_a_missing_libibverbs_provider(verbs, tmp_path, monkeypatch, caplog, is_installed):
    write(tmp_path, {f"libibverbs.d/{'ionic' if is_installed else 'mlx5'}.driver": "driver"})
    monkeypatch.setattr(providers, "_CONFIG_DIR", tmp_path / "libibverbs.d")
    verbs.discover.return_value = [replace(port, driver="ionic") for port in discover(tmp_path)]
    verbs.device.Context.side_effect = RuntimeError("Failed to find device")
    assert allowed_ports(PathPolicy.AUTO, MEMORY) == ()
    (row,) = (row for row in rdma.examine(4096, False) if row.what == "RDMA mlx5_0/1")
    for text in (caplog.text, row.why + row.hint):
        assert ("Failed to find device" in text) is is_installed
        assert ("no ionic provider" in text and "rdma-core 61" in text) is not is_installed


@pytest.mark.parametrize("number", [errno.EINVAL, errno.EIO, errno.ENOMEM])
def test_pool_above_max_mr_size_is_still_tried_and_a_failure_names_that_limit(verbs, monkeypatch, number):
    policy = PathPolicy.parse("require=rdma")
    memory = np.zeros(8193, np.uint8)
    assert allowed_ports(policy, memory)
    monkeypatch.setattr(RdmaError, "error_code", number)
    verbs.mr.MR.side_effect = RdmaError()
    for pool in memory, memory[1:]:
        with pytest.raises(KvferryError) as caught:
            allowed_ports(policy, pool)
        assert ("max_mr_size is 8192" in str(caught.value)) is (pool is memory)


async def test_log_doctor_and_router_explain_tcp_on_aws_efa_and_recommend_nixl(verbs, tmp_path, caplog):
    add_device(tmp_path / "aws", "rdmap16s27", {0: ("fe80::1", "", "")}, node="7: unspecified", link_layer="Unknown")
    verbs.discover.return_value = [replace(port, driver="efa") for port in discover(tmp_path / "aws")]
    assert allowed_ports(PathPolicy.AUTO, MEMORY) == ()
    rows = {row.what: row for row in rdma.examine(4096, False)}
    assert "AWS EFA has no reliable connected" in rows["RDMA rdmap16s27/1"].why
    config = DaemonConfig(node="n", socket_dir=tmp_path / "n", pool_bytes=64 << 10)
    with patch("kvferry.kvstore.daemon.sidecar.RdmaFallbacks") as factory:
        fallbacks = factory.return_value = RdmaFallbacks(config.path, [], ManualClock())
        async with serve(config) as node:

            def send(path, **options):
                fallbacks.observe(SimpleNamespace(target=SimpleNamespace(node="peer"), path=path, detail=""), **options)
                return list_router_warnings(node.describe())

            assert send(Path.SHM) == []
            (warning,) = send(Path.TCP)
            assert send(Path.NIXL) == send(Path.TCP, is_handoff=False) == []
    for text in (caplog.text, rows["RDMA"].why + rows["RDMA"].hint, warning):
        assert "AWS EFA has no reliable connected" in text
        assert "the nixl path (untested on EFA hardware)" in text
        assert "KVFERRY_DEVICE_PATH=auto" in text
        assert "--streams" not in text


@pytest.mark.parametrize(("devices", "fits"), [("all", False), ("^mlx5_2", True)])
def test_doctor_budgets_locked_memory_for_each_device(verbs, tmp_path, monkeypatch, devices, fits):
    (port,) = discover(tmp_path)
    verbs.discover.return_value = [replace(port, device=f"mlx5_{index}") for index in range(3)]
    write(tmp_path, {"proc/self/status": "CapEff:\t0"})
    monkeypatch.setattr(rdma, "write_and_read", lambda *_: None)
    monkeypatch.setattr("resource.getrlimit", lambda _: (5 << 29, 5 << 29))
    rows = rdma.examine(1 << 30, True, tmp_path, RdmaSettings(devices=DeviceList.parse(devices)))
    assert [row.what for row in rows if row.prevents_serving] == ([] if fits else ["locked memory"])


@pytest.mark.parametrize(("link_layer", "given", "sent"), [("Ethernet", None, 106), ("InfiniBand", None, 0), ("Ethernet", 0, 0)])
def test_traffic_class_defaults_to_the_lossless_one_on_roce(tmp_path, link_layer, given, sent):
    add_device(tmp_path, "mlx5_0", {}, link_layer=link_layer)
    flags = [] if given is None else [f"--rdma-traffic-class={given}"]
    (port,) = select_ports(discover(tmp_path), parse(DaemonConfig, flags, {}, prog="daemon").rdma)
    assert port.traffic_class == sent


def list_router_warnings(node):
    registry = Registry()
    registry.nodes = lambda: [node]
    return readiness(registry, None)["warnings"]


@pytest.mark.parametrize(("path", "warns"), [("auto", True), ("allow=rdma,tcp", True), ("tcp", False), ("prefer=tcp", False)])
async def test_ready_endpoint_warns_if_tcp_is_used_although_a_verbs_port_is_active(verbs, tmp_path, path, warns):
    verbs.pd.PD.side_effect = RdmaError()
    address = f"127.0.0.1:{free_port()}"
    config = DaemonConfig(
        node="n", socket_dir=tmp_path / "n", pool_bytes=64 << 10, path=PathPolicy.parse(path), metrics_listen=address
    )
    async with serve(config) as node, httpx.AsyncClient(trust_env=False) as http:
        own = (await http.get(f"http://{address}/ready")).json().get("warnings", [])
        announced = shared.NODE_INFO.read(shared.NODE_INFO.write(node_from_json(node_to_json(node.describe()))))
    for warnings in (own, list_router_warnings(announced)):
        assert ["TCP instead of RDMA: mlx5_0/1 is active" in each for each in warnings] == [True] * warns


@pytest.mark.parametrize("state", ["DOWN", "absent"])
async def test_sidecar_that_requires_rdma_waits_for_its_first_port(verbs, tmp_path, monkeypatch, state):
    monkeypatch.setattr("kvferry.transfer.verbs.watcher._CHECK_SECONDS", 0.02)
    monkeypatch.setattr("kvferry.transfer.verbs.watcher._SCAN_SECONDS", 0.02)
    (port,) = discover(tmp_path)
    down = [replace(port, state="DOWN")]
    verbs.discover.return_value = down if state == "DOWN" else []
    address = f"127.0.0.1:{free_port()}"
    config = DaemonConfig(
        node="n", socket_dir=tmp_path / "n", pool_bytes=64 << 10, path=PathPolicy.parse("rdma"), metrics_listen=address
    )
    async with serve(config) as node, Worker(config.socket_dir, rank_info()), httpx.AsyncClient(trust_env=False) as http:

        async def expect(status, cause):
            warnings = [f"KV cannot be transferred: --path requires RDMA, but {cause}. Run `kvferry doctor` for details."]

            async def matches():
                response = await http.get(f"http://{address}/ready")
                return response.status_code == status and response.json().get("warnings") == (warnings if cause else None)

            await eventually(matches, "/ready follows the port", PATIENCE)

        await expect(503, "mlx5_0/1 is DOWN" if state == "DOWN" else "this host has no RDMA device")
        (warning,) = list_router_warnings(node.describe())
        assert warning.startswith("n cannot transfer KV: --path requires RDMA")
        verbs.discover.return_value = [port]
        await expect(200, "")
        verbs.discover.return_value = down
        await expect(200, "mlx5_0/1 is DOWN")


def test_down_port_is_reported_before_the_port_watchers_first_scan(verbs, monkeypatch):
    monkeypatch.setattr(PortWatcher, "_run", lambda _, wake_fd: None)
    verbs.discover.return_value = [replace(port, state="DOWN") for port in verbs.discover()]
    watcher = PortWatcher()
    adapters = Adapters(())
    watcher.follow(adapters, RdmaSettings())
    os.close(watcher._wake_fd)
    assert adapters.explain() == "mlx5_0/1 is DOWN"
    with pytest.raises(ConfigError, match="mlx5_0/1 is DOWN"):
        allowed_ports(PathPolicy.parse("rdma"), MEMORY)


def test_tcp_fallback_to_a_peer_is_reported_until_rdma_works_or_the_report_expires(verbs):
    clock = ManualClock()
    fallbacks = RdmaFallbacks(PathPolicy.AUTO, verbs.discover(), clock)

    def send(peer, path):
        fallbacks.observe(SimpleNamespace(target=SimpleNamespace(node=peer), path=path, detail=""))
        return fallbacks.explain(has_ports=True).partition(" ")[0]

    assert [send("a", Path.SHM), send("b", Path.TCP), send("c", Path.RDMA), send("b", Path.RDMA)] == ["", "b", "b", ""]
    assert send("d", Path.TCP) == "d"
    clock.advance(601)
    assert send("c", Path.RDMA) == ""
