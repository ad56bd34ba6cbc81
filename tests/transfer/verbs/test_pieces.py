"""A terabyte is registered in pieces, on devices that only count them. tests/rdma moves bytes through such pieces."""

import errno
import itertools
import threading
from contextlib import closing
from ipaddress import ip_address
from pathlib import Path
from random import Random

import numpy as np
import pytest

from kvferry.config.rdma_settings import DEFAULT_RDMA
from kvferry.errors import KvferryError, MemoryUnavailableError, Where
from kvferry.transfer.native.verbs import PieceTable
from kvferry.transfer.verbs import adapters
from kvferry.transfer.verbs.device import discover
from kvferry.transfer.verbs.faults import set_up_error
from kvferry.transfer.verbs.numa import find_node_of_page
from kvferry.transfer.verbs.pieces import MAX_PIECE_BYTES, OVERLAP_BYTES, merge_ranges, plan_pieces
from kvferry.transfer.verbs.routes.peers import KnownPeers
from tests.transfer.verbs.rdma_machine import add_device

TERABYTE = 1 << 40
POOL = np.broadcast_to(np.zeros(1, np.uint8), TERABYTE)
WHOLE = [(0, TERABYTE)]
NUM_PLANES = 128
STRIDE = TERABYTE // NUM_PLANES
PAGE = 8192
_keys = itertools.count(1)


def first_of_each_plane(nbytes):
    return [(plane * STRIDE, nbytes) for plane in range(NUM_PLANES)]


class Mr:
    pointer = 0

    def __init__(self, device, piece):
        self.lkey = self.rkey = next(_keys)
        self._device = device
        device.mrs[self] = piece

    def close(self):
        del self._device.mrs[self]


class Device:
    """Stands in for an Adapter. ``on_register`` is called before each registration."""

    mtu = 4096
    lid = pkey_index = 0
    is_retired = is_removed = False
    queues = ()

    def __init__(self, port):
        self.port = port
        self.mrs = {}
        self.on_register = lambda: None

    def register(self, address, nbytes, *, readable):
        self.on_register()
        return Mr(self, (address - POOL.ctypes.data, nbytes))

    def refresh(self, port):
        if self.is_removed:
            refuse(errno.EIO)
        self.port = port

    def list_pieces(self):
        return sorted(self.mrs.values())

    def close(self):
        self.mrs.clear()


def refuse(number):
    raise set_up_error("the device refuses", number, Where())


class Host:
    def __init__(self, root, monkeypatch):
        self.devices = []
        self._root = root
        self._numbers = itertools.count()
        monkeypatch.setattr(adapters, "Adapter", self._open)
        monkeypatch.setattr(adapters, "sending_queue", lambda adapter: Device(adapter.port))
        monkeypatch.setattr(adapters, "find_node_of_page", lambda _: None)
        monkeypatch.setattr(adapters, "_MAINTAIN_SECONDS", 0)
        self.add_port()
        self.pool = adapters.Adapters(self.add_port())
        self.is_scan_requested = False
        self.pool.follow(DEFAULT_RDMA, KnownPeers(), lambda: setattr(self, "is_scan_requested", True))
        self.pool.update(discover(root))

    def add_port(self):
        add_device(self._root, f"mlx5_{next(self._numbers)}", {0: ("10.0.1.1", "RoCE v2", "eth1")})
        return discover(self._root)

    def maintain(self):
        """Do what the port watcher does, and return whether it is asked to go on at once."""
        self.is_scan_requested = False
        self.pool.maintain(0.0)
        return self.is_scan_requested

    def _open(self, port):
        self.devices.append(Device(port))
        return self.devices[-1]


@pytest.fixture
def host(tmp_path, monkeypatch):
    created = Host(tmp_path, monkeypatch)
    with closing(created.pool):
        yield created


def is_within_one(ranges, offset, nbytes):
    """Return whether an initiator of any release can address the extent: it takes the last range that starts before it."""
    start, length = max(each for each in ranges if each[0] <= offset)
    return offset + nbytes <= start + length


@pytest.mark.parametrize("seed", range(5))
def test_pieces_cover_exactly_the_ranges_and_one_of_them_holds_any_extent(seed):
    random = Random(seed)
    ranges = [(random.randrange(1 << 36), random.randrange(1 << random.randrange(34))) for _ in range(30)]
    pieces = plan_pieces(ranges)
    assert merge_ranges(pieces) == merge_ranges(ranges)
    assert max(nbytes for _, nbytes in pieces) <= MAX_PIECE_BYTES
    edges = [offset for offset, _ in pieces] + [offset + nbytes for offset, nbytes in pieces]
    for (start, length), edge, shift in itertools.product(merge_ranges(ranges), edges, (-OVERLAP_BYTES, -1, 0)):
        if start <= (offset := edge + shift) < start + length:
            assert is_within_one(pieces, offset, min(OVERLAP_BYTES, start + length - offset))


def test_large_pool_is_registered_and_deregistered_in_pieces(host):
    host.pool.register(0, POOL)
    for device in host.devices:
        assert merge_ranges(device.list_pieces()) == WHOLE
        assert max(nbytes for _, nbytes in device.list_pieces()) == 1 << 31
    host.pool.deregister(0)
    assert not any(device.mrs for device in host.devices)


def test_store_that_has_grown_in_steps_has_no_more_pieces_than_one_that_has_not(host):
    host.pool.register(0, POOL, is_sparse=True)
    assert not any(device.mrs for device in host.devices)
    for nbytes in (1 << 20, 1 << 30, 1 << 32):
        host.pool.extend(0, first_of_each_plane(nbytes))
        assert merge_ranges(host.devices[0].list_pieces()) == first_of_each_plane(nbytes)
    host.pool.extend(0, WHOLE)
    assert [len(device.mrs) for device in host.devices] == [517, 517]


def test_no_device_keeps_new_memory_that_one_has_refused(host):
    host.pool.register(0, POOL, is_sparse=True)
    host.pool.extend(0, first_of_each_plane(PAGE))
    limited = host.devices[1]
    limited.on_register = lambda: len(limited.mrs) < NUM_PLANES + 5 or refuse(errno.ENOMEM)
    with pytest.raises(MemoryUnavailableError):
        host.pool.extend(0, first_of_each_plane(2 * PAGE))
    assert [device.list_pieces() for device in host.devices] == [first_of_each_plane(PAGE)] * 2


def test_store_keeps_growing_when_a_device_is_removed(host):
    host.pool.register(0, POOL, is_sparse=True)
    removed, kept = host.devices
    removed.is_removed = True
    removed.on_register = lambda: refuse(errno.EIO)
    host.pool.extend(0, WHOLE)
    assert (host.pool.ports, merge_ranges(kept.list_pieces())) == ((kept.port,), WHOLE)


def test_late_port_registers_a_piece_at_a_time_and_is_used_once_it_has_what_was_added_meanwhile(host):
    host.pool.register(0, POOL, is_sparse=True)
    host.pool.extend(0, [(0, 1 << 34)])
    host.pool.update(host.add_port())
    for count in range(1, 4):
        assert host.maintain()
        assert (len(host.devices[2].mrs), len(host.pool.ports)) == (count, 2)
    assert "is still being set up" in host.pool.explain()
    host.pool.extend(0, [(0, 1 << 35)])
    while host.maintain():
        pass
    assert len(host.pool.ports) == 3
    assert host.devices[2].list_pieces() == host.devices[0].list_pieces()


def test_handshakes_and_new_ports_do_not_wait_for_a_registration(host):
    host.pool.register(0, POOL, is_sparse=True)

    def connect_and_add_port():
        with host.pool.toward(ip_address("10.0.1.2")):
            host.pool.update(host.add_port())
        host.maintain()

    host.devices[0].on_register = connect_and_add_port
    host.pool.extend(0, [(0, PAGE)])
    assert [device.list_pieces() for device in host.devices] == [[(0, PAGE)]] * 3


def test_closing_ends_a_registration_after_its_current_piece(host):
    host.pool.register(0, POOL, is_sparse=True)
    closer = threading.Thread(target=host.pool.close)
    is_closing = threading.Event()
    host.pool.request_scan = is_closing.set
    # A second call would raise RuntimeError, because a thread starts only once.
    host.devices[0].on_register = lambda: closer.start() or is_closing.wait()
    with pytest.raises(KvferryError, match="being closed"):
        host.pool.extend(0, WHOLE)
    closer.join()
    assert not any(device.mrs for device in host.devices)


@pytest.mark.parametrize(("plane_bytes", "max_windows"), [(1 << 24, 256), (3 << 30, 384), (STRIDE, 520)])
def test_scattered_grant_gets_about_one_window_for_each_piece(plane_bytes, max_windows):
    from kvferry.native._core import plan_key_ranges

    pieces = plan_pieces(first_of_each_plane(plane_bytes))
    table = PieceTable()
    table.replace([(offset, nbytes, 0, 0, 0, 0) for offset, nbytes in pieces])
    pages = np.random.default_rng(0).choice(plane_bytes // PAGE, 500, replace=False).astype(np.uint64) * PAGE
    windows = np.array(plan_key_ranges(pages, np.full_like(pages, PAGE), 1024, STRIDE, NUM_PLANES, table))
    assert len(windows) <= max_windows
    assert all(is_within_one(pieces, *window) for window in windows.tolist())
    offsets = np.add.outer(np.arange(NUM_PLANES) * STRIDE, pages.astype(np.int64)).ravel()
    found = windows[np.searchsorted(windows[:, 0], offsets, "right") - 1]
    assert ((found[:, 0] <= offsets) & (offsets + PAGE <= found.sum(axis=1))).all()


def test_numa_node_is_found_from_one_page():
    node = find_node_of_page(POOL.ctypes.data)
    if node is None:
        pytest.skip("get_mempolicy is unavailable")
    assert f" N{node}=" in Path("/proc/self/numa_maps").read_text()
    assert find_node_of_page(PAGE) is None
