"""Port selection on a modelled host with eight GPUs, eight InfiniBand NICs and one slow RoCE NIC."""

import operator
import sys
from collections import Counter
from contextlib import nullcontext
from dataclasses import asdict, replace
from functools import partial
from ipaddress import ip_address, ip_interface
from itertools import product
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

from kvferry.cli.checks.pair import pair_up
from kvferry.clock import ManualClock
from kvferry.common.options import parse, to_arguments
from kvferry.config import DaemonConfig, UpConfig
from kvferry.config.rdma_settings import RdmaSettings
from kvferry.errors import ConfigError
from kvferry.handoff import DataEndpoint
from kvferry.kvstore.daemon.main import serve
from kvferry.launch.cluster import configure_daemon
from kvferry.transfer.protocol.wire import RailInfo, read_queue
from kvferry.transfer.transports.verbs import RdmaLink, RdmaTransport
from kvferry.transfer.verbs.adapters import Adapters
from kvferry.transfer.verbs.address import QueueAddress
from kvferry.transfer.verbs.device import Gid, GidKind, LinkLayer, PciLocation, discover, locate_pci_device
from kvferry.transfer.verbs.gid import choose_gid, find_routes
from kvferry.transfer.verbs.port_choice import PortChoice
from kvferry.transfer.verbs.selection import choose_inbound, select_ports
from kvferry.transfer.verbs.steering import Steering
from kvferry.types import Role
from kvferry.workers.device.adapters import find_pci_address
from tests.support.daemons import Worker, rank_info
from tests.transfer.transports.target_rig import address
from tests.transfer.verbs.rdma_machine import NETWORKS, add_device, add_gpu_host, write

PEER = ip_address("10.0.1.2")
FAST = [f"mlx5_{index}/1" for index in range(8)]
SLOW = "mlx5_10/1"
IB_PEER = QueueAddress(1, 1, ip_address("fe80::b:1").exploded, 7, 4096, 16, "ibp3s0/1", 400_000)
ROCE_PEER = QueueAddress(1, 1, "0000:0000:0000:0000:0000:ffff:0a00:0102", 0, 4096, 16, "mlx5_0/1", 25_000)


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    root = tmp_path_factory.mktemp("gpu-host")
    gpus = [locate_pci_device(gpu, root) for gpu in add_gpu_host(root)]
    return SimpleNamespace(root=root, gpus=gpus, ports=discover(root))


@pytest.fixture
def connect(host, monkeypatch):
    """Return a function that opens a pool and a two-rail link, without devices. Its result lists the ports that were tried."""
    loads = Counter()
    monkeypatch.setattr("kvferry.transfer.verbs.adapters.Adapter", Fabric._open)
    monkeypatch.setattr("kvferry.transfer.verbs.adapters.count_rails", lambda: loads)

    def open_link(gpu=None, avoided=(), dead=(), peer=IB_PEER, seed=""):
        adapters = Adapters(host.ports)
        clock = ManualClock()
        tried = []
        adapters.steering.gpu = gpu
        adapters.avoid(avoided, "d")
        native = MagicMock(rails=2, add_rail=lambda *_: len(tried))
        link = RdmaLink(native, address("d.rank3"), None, clock, adapters.uses, adapters.steering)
        while sum(port not in dead for port in tried) < 2:
            with adapters.toward(PEER, lambda ways: link.choose(ways, PEER), seed) as way:
                tried.append(str(way.adapter.port))
                if tried[-1] in dead:
                    with pytest.raises(TimeoutError), link.trying(way.adapter.port):
                        raise TimeoutError
                else:
                    link.add_rail(0, SimpleNamespace(qp=None), way, None, peer)
                    loads[tried[-1]] += 1
        return SimpleNamespace(tried=tried, link=link, adapters=adapters, clock=clock, loads=loads)

    return open_link


def test_links_of_all_pools_spread_evenly_over_the_fast_ports(connect):
    assert Counter(port for _ in range(8) for port in connect().tried) == dict.fromkeys(FAST, 2)


def test_separate_sidecars_start_on_different_ports(connect):
    first_ports = set()
    for index in range(40):
        made = connect(seed=f"prefill-{index} decode-0")
        made.loads.clear()
        first_ports.add(made.tried[0])
    assert first_ports == set(FAST)


def test_each_rank_uses_the_nic_on_its_pcie_switch(host, connect):
    assert [connect(gpu).tried for gpu in host.gpus] == [[port, port] for port in FAST]


def test_gpu_without_a_nic_on_its_switch_uses_its_numa_node(connect):
    assert {port for _ in range(4) for port in connect(PciLocation(("pci0000:f0",), 1)).tried} == set(FAST[4:])


def test_avoided_port_is_replaced_on_the_same_numa_node_until_it_is_readmitted(host, connect):
    made = connect(host.gpus[4], avoided=[FAST[4]])
    assert set(made.tried) < set(FAST[5:])
    assert not made.link.lacks_one()
    made.adapters.avoid([], "d")
    assert made.link.lacks_one()


@pytest.mark.parametrize("is_only_layer", [True, False])
def test_unreachable_fabric_is_skipped_after_one_failure_and_retried_only_if_the_peer_has_its_link_layer(connect, is_only_layer):
    made = connect(dead=FAST, peer=replace(ROCE_PEER, is_only_layer=is_only_layer))
    assert made.tried[1:] == [SLOW, SLOW]
    assert made.link.lacks_one() is not is_only_layer


def accept(ports, peer, **options):
    return str(choose_inbound(ports, peer, "", options.pop("loads", {}), **options)[0])


def test_target_chooses_a_port_with_the_peers_link_layer(host):
    for peer, expected in ((IB_PEER, FAST), (ROCE_PEER, [SLOW])):
        assert read_queue(asdict(peer)) == peer
        assert accept(host.ports, peer) in expected
        with pytest.raises(ConfigError, match="link layer"):
            accept([port for port in host.ports if str(port) not in expected], peer)


def test_target_prefers_the_nic_of_its_gpu_then_the_same_rail_then_the_least_used_port(host):
    loads = dict.fromkeys(FAST[1:], 1)
    aligned = replace(IB_PEER, port=FAST[2])
    assert accept(host.ports, aligned, gpu=host.gpus[5], loads=loads) == FAST[5]
    assert accept(host.ports, replace(aligned, gid=ip_address("fec0::1").exploded), gpu=host.gpus[5]) == FAST[2]
    assert accept(host.ports, aligned, gpu=PciLocation(("pci0000:f0",), 0), loads=loads) == FAST[2]
    aligned = read_queue(asdict(replace(aligned, keeps_rail=True)))
    assert accept(host.ports, aligned, gpu=host.gpus[5], loads=loads) == FAST[2]
    assert accept(host.ports, aligned, gpu=host.gpus[5], loads=loads, avoided=[FAST[2]]) == FAST[5]
    assert accept(host.ports, IB_PEER, loads=loads) == FAST[0]
    retries = [accept(host.ports, replace(aligned, num_failures=count)) for count in range(14)]
    assert (set(retries[::2]), set(retries)) == ({FAST[2]}, set(FAST))


class Fabric:
    """Connects real links between two equal hosts, whose ports ``reach`` each other or not. Only the devices are modelled."""

    def __init__(self, monkeypatch, ports, reach):
        self.ports = ports
        self.reach = reach
        self.clock = ManualClock()
        self.num_timeouts = 0
        monkeypatch.setattr("kvferry.transfer.verbs.adapters.Adapter", self._open)
        for name, fake in {
            "connect_verbs": self._create_link,
            "dial": lambda *_: nullcontext(SimpleNamespace(getpeername=lambda: (str(PEER), 1), fileno=int)),
            "reached": lambda endpoint, _: endpoint,
            "sending_queue": self._create_queue,
            "greet": self._greet,
            "try_pair": self._write,
        }.items():
            monkeypatch.setattr(f"kvferry.transfer.transports.verbs.{name}", fake)

    def open_pool(self, gpu):
        adapters = Adapters(self.ports)
        adapters.steering.gpu = gpu
        return adapters

    def connect(self, sender, receiver):
        """Return the ports of each rail of a new link."""
        self._receiver = receiver
        self._rails = []
        regions = SimpleNamespace(adapters=sender, endpoint=None, has_device_memory=False)
        RdmaTransport(SimpleNamespace(address=address("p")), regions, 2, self.clock).connect(
            DataEndpoint("", "", f"{id(receiver)}:1"), address("d"), 10
        )
        return self._rails

    @staticmethod
    def _open(port):
        return SimpleNamespace(
            port=port,
            mtu=4096,
            lid=0,
            pkey_index=0,
            is_retired=False,
            register=lambda *_, readable: SimpleNamespace(lkey=0, close=int),
        )

    def _create_link(self, _):
        link = Mock(rails=0, stalled_rails=list)

        def add_rail(*_):
            link.rails += 1
            return link.rails

        link.add_rail = add_rail
        return link

    @staticmethod
    def _describe(port, gid):
        return QueueAddress(1, 1, gid.raw, int(gid.kind is GidKind.INFINIBAND), 4096, 16, str(port), port.mbps)

    def _create_queue(self, adapter, _):
        return SimpleNamespace(address=partial(self._describe, adapter.port), connect=lambda *_: None, close=int, qp=None)

    def _greet(self, sock, hello, *_):
        with self._receiver.accept(read_queue(asdict(hello.queue)), "p") as way:
            self._route = hello.queue.port, str(way.adapter.port)
            rail = RailInfo(self._describe(way.adapter.port, way.gid), (0, 0, 1))
        return SimpleNamespace(rail=rail, addresses=())

    def _write(self, pair, seconds, *_):
        if not self.reach(*self._route):
            self.num_timeouts += 1
            self.clock.advance(seconds)
            raise TimeoutError
        self._rails.append(self._route)
        return 0


def remodel(host, kind):
    """Return the host's fast ports and its GPUs as they would be on another kind of host."""
    ports = [port for port in host.ports if str(port) in FAST]
    gpus = host.gpus
    if kind.startswith("RoCE"):
        for index, port in enumerate(ports):
            own = ip_interface(f"10.1.{index * ('rail' in kind)}.{index + 1}/24")
            gid = Gid(3, GidKind.ROCE_V2, own.ip, f"eth{index}", own.network)
            ports[index] = replace(port, link_layer=LinkLayer.ETHERNET, gids=(gid,))
    if kind == "flat VM":
        gpus = [PciLocation(("pci0000:00", gpu.path[-1]), None) for gpu in gpus]
        ports = [replace(port, pci_path=("pci0000:00", port.pci_path[-1]), numa_node=None) for port in ports]
        flags = [f"--rdma-gpu-devices=0000{gpu.path[-1].upper()}=mlx5_{index}" for index, gpu in enumerate(gpus)]
        up = parse(UpConfig, flags, {}, prog="up")
        ports = select_ports(
            ports, parse(DaemonConfig, to_arguments(configure_daemon(up, "p", Role.PREFILL, host.root)), {}, prog="daemon").rdma
        )
    return ports, gpus


def connect_once(monkeypatch, ports, gpu):
    """Return the ports that a link between two such GPUs uses."""
    fabric = Fabric(monkeypatch, ports, lambda *_: True)
    return {port for rail in fabric.connect(fabric.open_pool(gpu), fabric.open_pool(gpu)) for port in rail}


def test_assigned_nic_is_used_although_others_are_faster(host, monkeypatch):
    ports, gpus = remodel(host, "flat VM")
    ports = [replace(ports[0], gbps=25.0), *ports[1:]]
    assert connect_once(monkeypatch, ports, gpus[0]) == {FAST[0]}
    assert accept(ports, IB_PEER, gpu=gpus[0]) == FAST[0]


def test_gpu_with_two_nics_uses_both(host, monkeypatch):
    ports, gpus = remodel(host, "InfiniBand")
    assert connect_once(monkeypatch, [*ports, replace(ports[3], device="mlx5_20")], gpus[3]) == {FAST[3], "mlx5_20/1"}


def test_gpu_whose_numa_node_has_no_nic_stays_on_its_socket(tmp_path, monkeypatch):
    gpu = add_gpu_host(tmp_path)[0]
    ports = [port for port in discover(tmp_path) if str(port) in FAST[1:]]
    for distances, expected in ("12 32 10", FAST[:4]), ("32 12 10", FAST[4:]):
        write(tmp_path, {f"sys/devices/system/node/node{node}/distance": distances for node in (0, 1, 8)})
        write(tmp_path, {f"sys/bus/pci/devices/{gpu}/numa_node": "8"})
        assert connect_once(monkeypatch, ports, locate_pci_device(gpu, tmp_path)) <= set(expected)


KINDS = ["InfiniBand", "RoCE in one subnet", "RoCE with a subnet per rail", "flat VM"]


@pytest.mark.parametrize("kind", KINDS)
def test_all_64_gpu_pairs_use_their_own_nics(host, monkeypatch, kind):
    ports, gpus = remodel(host, kind)
    fabric = Fabric(monkeypatch, ports, lambda *_: True)
    senders, receivers = ([fabric.open_pool(gpu) for gpu in gpus] for _ in range(2))
    found = [fabric.connect(*pools) for pools in product(senders, receivers)]
    assert found == [[route] * 2 for route in product(FAST, FAST)]


@pytest.mark.parametrize("kind", KINDS)
def test_fabric_without_cross_rail_routes_causes_only_one_connect_timeout_per_rank(host, monkeypatch, kind):
    ports, gpus = remodel(host, kind)
    fabric = Fabric(monkeypatch, ports, operator.eq)
    senders, receivers = ([fabric.open_pool(gpu) for gpu in gpus] for _ in range(2))
    assert [len(fabric.connect(*pools)) for pools in product(senders, receivers)] == [2] * 64
    assert fabric.num_timeouts == len(senders)
    fabric.reach = lambda *_: True
    fabric.clock.advance(600)
    assert fabric.connect(senders[0], receivers[7]) == [(FAST[0], FAST[7])] * 2


def test_one_unreachable_nic_does_not_stop_later_links_from_using_the_nics_nearest_their_gpus(host, monkeypatch):
    fabric = Fabric(monkeypatch, host.ports, lambda _, theirs: theirs != FAST[6])
    pools = [fabric.open_pool(gpu) for gpu in host.gpus]
    monkeypatch.setattr(RdmaLink, "_start_reconnect", lambda _: None)
    first, around, later = (fabric.connect(pools[0], pools[index]) for index in (5, 6, 7))
    assert (first, bool(around), later) == ([(FAST[0], FAST[5])] * 2, True, [(FAST[0], FAST[7])] * 2)


@pytest.mark.parametrize("num_refusing", [1, 7, 8])
def test_ports_that_refuse_a_dma_buf_leave_the_others_usable(host, monkeypatch, num_refusing):
    def register(adapter, *_):
        if str(adapter.port) in FAST[:num_refusing]:
            raise ConfigError(f"{adapter.port} cannot register a dma-buf")
        return SimpleNamespace(lkey=[])

    fabric = Fabric(monkeypatch, remodel(host, "InfiniBand")[0], lambda *_: True)
    monkeypatch.setattr("kvferry.transfer.verbs.memories.DmaBufRegion", register)
    pool = fabric.open_pool(host.gpus[0])
    if num_refusing == len(FAST):
        with pytest.raises(ConfigError, match="mlx5_0/1 cannot register"):
            pool.register_dma_bufs(0, [], [])
    else:
        pool.register_dma_bufs(0, [], [])
        used = {port for route in fabric.connect(pool, pool) for port in route}
        assert set() < used <= set(FAST[1:4] if num_refusing == 1 else FAST[7:])


def test_receiver_switches_away_from_its_gpus_nearest_port_when_the_sender_retries_from_another_port(host):
    choice = PortChoice()
    accepted = []
    for port in host.ports[:2]:
        on_port, on_link = choice.count_failures(port)
        peer = read_queue(asdict(replace(IB_PEER, num_failures=on_port, num_link_failures=on_link)))
        accepted.append(accept(host.ports, peer, gpu=host.gpus[4]))
        choice.failed(port, 0)
    assert accepted[0] == FAST[4]
    assert accepted[1] in FAST[5:]


def test_doctor_pairs_only_ports_with_the_same_link_layer(host):
    theirs = [("eth/1", "10.9.0.0/24"), *((f"ib{index}/1", "fe80::/64") for index in range(8))]
    pairs = {str(port): there for (port, _), there in pair_up(find_routes(host.ports, PEER), theirs)}
    assert pairs == {SLOW: "eth/1", **{port: f"ib{index}/1" for index, port in enumerate(FAST)}}


async def test_sidecar_learns_the_pci_location_of_a_ranks_gpu_for_nic_selection(host, tmp_path, monkeypatch):
    properties = SimpleNamespace(pci_domain_id=0, pci_bus_id=0x64, pci_device_id=0)
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "torch", SimpleNamespace(cuda=SimpleNamespace(get_device_properties=lambda _: properties)))
        cuda, cpu = (find_pci_address(SimpleNamespace(device=SimpleNamespace(type=kind))) for kind in ("cuda", "cpu"))
    assert [locate_pci_device(text, host.root) for text in (cpu, "..", "0000:ff:00.0")] == [None] * 3
    steering = Steering()
    monkeypatch.setattr("kvferry.kvstore.daemon.pools.memory.Steering", lambda: steering)
    monkeypatch.setattr("kvferry.kvstore.daemon.pools.memory.locate_pci_device", lambda text: locate_pci_device(text, host.root))
    config = DaemonConfig(node="n", socket_dir=tmp_path / "n", pool_bytes=64 << 10)
    async with serve(config), Worker(config.socket_dir, replace(rank_info(), pci_address=cuda)):
        assert steering.gpu == host.gpus[5]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        *((text, [*FAST, SLOW]) for text in ("", "all", "mlx5", "mlx5_", "mlx5_*", "mlx5:1", "^irdma")),
        *((text, FAST[:2]) for text in ("mlx5_0,mlx5_1", "=mlx5_0:1,mlx5_1:1", "mlx5_0:1,mlx5_1:1,eth0", "mlx5_0/1 mlx5_1/1")),
        *((text, FAST[:2]) for text in ('"mlx5_0, mlx5_1,"', "=mlx5_0:1:0:0,mlx5_1::1", "mlx5_0,mlx5_1,mlx5_2:2")),
        *((text, FAST[1:]) for text in ("^mlx5_0,mlx5_10", "^=mlx5_0,mlx5_10:1", "^mlx5_0,^mlx5_10")),
    ],
)
def test_up_command_passes_device_gid_and_pkey_options_to_its_sidecars(host, text, expected):
    up = parse(UpConfig, [f"--rdma-devices={text}", "--rdma-gid-index=0", "--rdma-pkey=0x8001"], {}, prog="up")
    settings = parse(DaemonConfig, to_arguments(configure_daemon(up, "p", Role.PREFILL, host.root)), {}, prog="daemon").rdma
    assert (settings.gid_index, settings.pkey) == (0, 0x8001)
    assert set(map(str, select_ports(host.ports, settings))) == set(expected)


@pytest.mark.parametrize(
    "flag",
    [
        "devices=^",
        "devices=a,^b",
        "devices=a:b",
        "devices==mlx5",
        "mtu=9000",
        "service-level=16",
        "pkey=0xg",
        "timeout=0",
        "gpu-devices=0=mlx5_0",
        "gpu-devices=1b:00.0=eth0",
    ],
)
def test_error_for_an_invalid_nic_option_names_its_flag(host, flag):
    with pytest.raises(ConfigError, match=f"--rdma-{flag.partition('=')[0]}"):
        select_ports(host.ports, parse(DaemonConfig, [f"--rdma-{flag}"], {}, prog="daemon").rdma)


def test_gid_index_applies_to_roce_ports(host):
    routes = find_routes(select_ports(host.ports, RdmaSettings(gid_index=2)), PEER)
    assert {str(port): gid.index for port, gid in routes} == {**dict.fromkeys(FAST, 0), SLOW: 2}
    with pytest.raises(ConfigError, match=r"no GID at index 9.*3 \(RoCE v2 10.0.1.1\)"):
        choose_gid(replace(host.ports[2], settings=RdmaSettings(gid_index=9)), PEER)


@pytest.mark.parametrize("peer", ["10.0.1.9", "10.244.0.9"])
def test_macvlan_pod_uses_its_own_gid(tmp_path, peer):
    trie = (
        "Local:\n  +-- 10.0.1.0/24 2 0 2\n     |-- 10.0.1.0\n        /24 link UNICAST\n     |-- 10.0.1.7\n        /32 host LOCAL"
    )
    write(tmp_path, {"proc/net/route": NETWORKS.replace("eth1", "net1"), "proc/net/fib_trie": trie})
    of_host = ("10.0.1.1", "RoCE v2", "ens1")
    of_other_pod = ("10.0.1.5", "RoCE v2", "net1")
    add_device(tmp_path, "mlx5_0", {3: of_host, 7: of_other_pod, 11: ("10.0.1.7", "RoCE v2", "net1")})
    add_device(tmp_path, "mlx5_1", {3: ("10.0.2.1", "RoCE v2", "ens2")}, rate="400 Gb/sec (4X NDR)")
    ports = discover(tmp_path)
    assert choose_gid(ports[0], ip_address(peer)).index == 11
    assert accept(ports, replace(ROCE_PEER, gid=ip_address(f"::ffff:{peer}").packed.hex(":", 2), port="")) == "mlx5_0/1"
