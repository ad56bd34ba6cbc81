"""NixlReader on the real NIXL library, between processes on host memory. Over TCP, a frozen source stalls its readers."""

import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import Future, wait
from importlib.util import find_spec

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.errors import CancelledByCallerError, ConfigError, OverloadedError, PeerUnavailableError, ProtocolError
from kvferry.workers.handoff.direct import nixl, nixl_agent
from kvferry.workers.handoff.direct.nixl_agent import Extents, NixlAgent, choose_backends, list_packages
from tests.workers.handoff.direct.nixl_source import NBYTES, Source, open_reader

pytestmark = [
    pytest.mark.skipif(not find_spec("nixl_cu13"), reason="nixl-cu13 is not installed"),
    pytest.mark.xdist_group("nixl"),
]

MIB = 1 << 20
TIMEOUT = 30


@pytest.fixture(scope="module", autouse=True)
def _use_loopback():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("UCX_TLS", "tcp")
        patch.setenv("UCX_NET_DEVICES", "lo")
        yield


@pytest.fixture(scope="module")
def sources():
    started = [Source(1), Source(2)]
    yield started
    for each in started:
        each.close()


@pytest.fixture
def source(sources):
    yield sources[0]
    sources[0].process.send_signal(signal.SIGCONT)


class Rank:
    def __init__(self):
        self.memory = np.zeros(NBYTES, np.uint8)
        self.reader = open_reader([self.memory, np.zeros(4096, np.uint8)])

    def read(self, source, start=0, nbytes=NBYTES, metadata=None):
        """Read a range of the source's first allocation to the same offset."""
        return self.read_ranges(
            source.metadata if metadata is None else metadata, [source.addresses[0] + start], [start], [nbytes]
        )

    def read_ranges(self, metadata, remote, offsets, sizes):
        end = Future()
        remote, offsets, sizes = (np.array(each, np.int64) for each in (remote, offsets, sizes))
        end.cancel_read = self.reader.read(1, metadata, remote, self.memory.ctypes.data + offsets, sizes, end.set_result)
        return end

    def connect(self, source):
        assert self.read(source, 0, 1).result(TIMEOUT) is None
        self.memory[:] = 0


@pytest.fixture
def rank(monkeypatch):
    monkeypatch.setattr(nixl, "_MAX_PART_BYTES", MIB)
    monkeypatch.setattr(nixl, "_MAX_BYTES_IN_FLIGHT", 2 * MIB)
    monkeypatch.setattr(nixl, "_DRAIN_SECONDS", 0.05)
    monkeypatch.setattr(nixl, "_CLOSE_SECONDS", 0.05)
    rank = Rank()
    yield rank
    rank.reader.close()


@pytest.fixture
def posts(monkeypatch):
    """A semaphore that counts the posted parts."""
    posted = threading.Semaphore(0)
    post = NixlAgent.post

    def count(agent, handle):
        is_done = post(agent, handle)
        posted.release()
        return is_done

    monkeypatch.setattr(NixlAgent, "post", count)
    return posted


def freeze(source):
    source.process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, source.process.pid, os.WSTOPPED)


def take(posts, count):
    assert all(posts.acquire(timeout=TIMEOUT) for _ in range(count))


def is_pending(end):
    return not wait([end], 0.2).done


def test_nixl_reads_scattered_pages_from_several_remote_allocations_intact(rank, source):
    # Pages straddle the parts.
    rng = np.random.default_rng(0)
    page = 24 << 10
    num_pages = NBYTES // page
    allocations = rng.integers(0, 2, num_pages)
    pages = rng.permutation(num_pages)
    slots = rng.permutation(num_pages)
    remote = np.array(source.addresses)[allocations] + pages * page
    assert rank.read_ranges(source.metadata, remote, slots * page, [page] * num_pages).result(TIMEOUT) is None
    expected = np.stack(source.expected)[:, : num_pages * page].reshape(2, num_pages, page)[allocations, pages]
    assert np.array_equal(rank.memory[: num_pages * page].reshape(-1, page)[slots], expected)
    assert not rank.memory[num_pages * page :].any()


def test_rank_can_read_its_own_memory_over_nixl(rank):
    rank.memory[:8] = 7
    assert rank.read_ranges(rank.reader.metadata, [rank.memory.ctypes.data], [8], [8]).result(TIMEOUT) is None
    assert rank.memory[:17].tolist() == [7] * 16 + [0]


@pytest.mark.parametrize("is_connected", [True, False])
@pytest.mark.parametrize("how", ["cancel", "close"])
def test_cancelled_nixl_read_from_a_frozen_peer_stays_pending_until_the_peer_resumes(rank, source, posts, how, is_connected):
    if is_connected:
        rank.connect(source)
        take(posts, 1)
    freeze(source)
    end = rank.read(source)
    take(posts, 2)
    end.cancel_read() if how == "cancel" else rank.reader.close()
    assert is_pending(end)
    assert not rank.memory.any()
    at_end = Future()
    end.add_done_callback(lambda _: at_end.set_result(rank.memory.copy()))
    source.process.send_signal(signal.SIGCONT)
    assert isinstance(end.result(TIMEOUT), CancelledByCallerError)
    assert np.array_equal(at_end.result(TIMEOUT)[: 2 * MIB], source.expected[0][: 2 * MIB])  # Every posted byte had landed.
    rank.memory[:] = 0
    time.sleep(0.1)
    assert not rank.memory.any()
    assert not posts.acquire(blocking=False)


def test_frozen_peer_blocks_neither_reads_from_other_peers_nor_cancelling_a_queued_read(rank, source, sources, posts):
    freeze(source)
    stuck = rank.read(source, 0, 2 * MIB)
    queued = rank.read(source, 2 * MIB, MIB)
    take(posts, 2)
    assert rank.read(sources[1], 3 * MIB, MIB).result(TIMEOUT) is None
    queued.cancel_read()
    assert isinstance(queued.result(TIMEOUT), CancelledByCallerError)
    assert not stuck.done()
    source.process.send_signal(signal.SIGCONT)
    assert stuck.result(TIMEOUT) is None
    assert not rank.memory[2 * MIB : 3 * MIB].any()
    assert np.array_equal(rank.memory[3 * MIB :], sources[1].expected[0][3 * MIB :])


def test_blocked_nixl_post_delays_new_peers_but_not_reads_from_connected_ones(rank, source, sources):
    """As libfabric's does on first contact. NIXL would wait for it with the GIL held, or keep other reads out meanwhile."""
    agent = rank.reader._agent
    is_posting = threading.Event()
    may_post = threading.Event()
    calls = []
    library = agent._agent

    class Blocking:
        def __getattr__(self, name):
            calls.append(name)
            if name == "postXferReq" and not is_posting.is_set():
                is_posting.set()
                may_post.wait(TIMEOUT)
            return getattr(library, name)

    for each in sources:
        rank.connect(each)
    agent._agent = Blocking()
    newcomer = Rank()
    stuck = rank.read(source, 0, 8)
    assert is_posting.wait(TIMEOUT)
    first_contact = rank.read_ranges(newcomer.reader.metadata, [newcomer.memory.ctypes.data], [8], [8])
    assert is_pending(first_contact)
    assert rank.read(sources[1], 16, 8).result(TIMEOUT) is None
    assert "loadRemoteMD" not in calls
    may_post.set()
    assert stuck.result(TIMEOUT) is first_contact.result(TIMEOUT) is None
    newcomer.reader.close()


def test_pending_nixl_reads_fail_when_the_source_process_is_killed(rank, source, posts):
    victim = Source(3)
    try:
        rank.connect(victim)
        freeze(victim)
        ends = [rank.read(victim, start, MIB) for start in range(0, NBYTES, MIB)]
        take(posts, 3)
    finally:
        victim.close()
    errors = [end.result(TIMEOUT) for end in ends] + [rank.read(victim).result(TIMEOUT)]
    assert [type(error) for error in errors] == [PeerUnavailableError] * 5
    assert all(error.why and error.hint for error in errors)
    assert not rank.memory.any()
    assert rank.read(source).result(TIMEOUT) is None


def test_failure_to_post_a_nixl_read_is_reported_only_after_data_has_stopped_arriving(rank, source, monkeypatch):
    post = NixlAgent.post

    def post_and_fail(agent, handle):
        monkeypatch.setattr(NixlAgent, "post", post)
        post(agent, handle)
        raise RuntimeError("NIXL_ERR_BACKEND")

    rank.connect(source)
    freeze(source)
    monkeypatch.setattr(NixlAgent, "post", post_and_fail)
    end = rank.read_ranges(source.metadata, [source.addresses[0], source.addresses[0] + 8], [0, 8], [8, MIB - 8])
    assert is_pending(end)
    source.process.send_signal(signal.SIGCONT)
    assert "NIXL_ERR_BACKEND" in end.result(TIMEOUT).why
    assert np.array_equal(rank.memory[:MIB], source.expected[0][:MIB])
    assert rank.read(source).result(TIMEOUT) is None


def test_read_with_invalid_nixl_metadata_or_byte_ranges_is_refused_and_changes_no_memory(rank, source):
    good = source.metadata
    for metadata in (b"", b"junk" * 100, good[:-1], good[:-1] + bytes([good[-1] ^ 1])):
        assert isinstance(rank.read(source, metadata=metadata).result(TIMEOUT), ProtocolError)
    address = source.addresses[0]
    for ranges in (
        [[4096], [0], [8]],
        [[address], [NBYTES - 4], [8]],
        [[address], [0], [-8]],
        [[-8], [0], [8]],
        [[address], [], []],
    ):
        assert isinstance(rank.read_ranges(good, *ranges).result(TIMEOUT), ProtocolError)
    assert rank.read_ranges(good, [], [], []).result(0) is None
    assert not rank.memory.any()
    assert rank.read(source).result(TIMEOUT) is None


def test_read_from_a_peer_with_a_different_nixl_backend_is_a_configuration_error(rank, source):
    rank.reader._agent.registration = nixl_agent.Registration("LIBFABRIC", False, 0, b"")
    error = rank.read(source).result(TIMEOUT)
    assert isinstance(error, ConfigError)
    assert "KVFERRY_NIXL_BACKEND" in error.hint


def test_nixl_peer_limit_counts_a_peer_that_gets_a_new_read_while_it_is_being_disconnected(rank, source, sources, monkeypatch):
    monkeypatch.setattr(nixl, "_MAX_SOURCES", 1)
    may_disconnect = threading.Event()
    disconnect = NixlAgent.disconnect
    monkeypatch.setattr(NixlAgent, "disconnect", lambda *args: may_disconnect.wait(TIMEOUT) and disconnect(*args))
    for each in sources:
        rank.connect(each)
    freeze(source)
    stuck = rank.read(source)
    refused = rank.read(sources[1])
    was_refused = refused.done() and isinstance(refused.result(), OverloadedError)
    may_disconnect.set()
    source.process.send_signal(signal.SIGCONT)
    assert was_refused
    assert stuck.result(TIMEOUT) is None


def test_new_nixl_peer_at_the_peer_limit_evicts_an_idle_peer_but_never_a_busy_one(rank, source, sources, monkeypatch):
    monkeypatch.setattr(nixl, "_MAX_SOURCES", 1)
    for each in sources * 3:
        assert rank.read(each).result(TIMEOUT) is None
        assert np.array_equal(rank.memory, each.expected[0])
    freeze(source)
    stuck = rank.read(source)
    assert isinstance(rank.read(sources[1]).result(0), OverloadedError)
    source.process.send_signal(signal.SIGCONT)
    assert stuck.result(TIMEOUT) is None


def test_idle_nixl_peer_is_disconnected_and_can_be_connected_again(rank, source, monkeypatch):
    monkeypatch.setattr(nixl, "_IDLE_SECONDS", 0.01)
    for _ in range(2):
        rank.connect(source)
        for each in list(rank.reader._sources.values()):
            each.thread.join(TIMEOUT)
        assert not rank.reader._sources


def test_read_on_a_closed_nixl_reader_fails_as_cancelled(rank, source):
    rank.reader.close()
    assert isinstance(rank.read(source).result(0), CancelledByCallerError)


def test_idle_nixl_reader_uses_little_cpu(rank, source):
    rank.connect(source)

    def measure_cpu_seconds():
        before = time.process_time()
        time.sleep(0.3)
        return time.process_time() - before

    assert any(measure_cpu_seconds() < 0.1 for _ in range(10))  # Other threads of this process can add to a measurement.


def test_using_nixl_prints_nothing_keeps_the_applications_log_files_open_and_exits_cleanly(tmp_path):
    script = f"""
import logging, numpy
from tests.workers.handoff.direct.nixl_source import open_reader
logging.basicConfig(filename={str(tmp_path / "log")!r}, filemode="w", format="%(message)s")
open_reader([numpy.zeros(8, numpy.uint8)]).close()
logging.error("still open")
import nixl_cu13
"""
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert (result.stdout, (tmp_path / "log").read_text()) == ("", "still open\n")


def test_set_up_errors_name_the_remedy(monkeypatch):
    memory = [np.zeros(8, np.uint8)]
    monkeypatch.setenv("KVFERRY_NIXL_BACKEND", "ucs")
    with pytest.raises(RuntimeError, match="KVFERRY_NIXL_BACKEND cannot be 'ucs'"):
        open_reader(memory)
    monkeypatch.setenv("KVFERRY_NIXL_BACKEND", "ucx")
    monkeypatch.setenv("UCX_TLS", "none")
    with pytest.raises(RuntimeError, match="cannot register the cache as DRAM with its UCX backend"):
        open_reader(memory)
    monkeypatch.setattr(nixl_agent, "list_packages", lambda *_: ["nixl_absent"])
    with pytest.raises(RuntimeError, match=r"not installed .* 'kvferry\[nixl\]'"):
        open_reader(memory)


def test_nixl_package_matches_the_torch_build_and_the_backend_depends_on_efa():
    assert [list_packages(*build)[0] for build in (("12.8", None), ("13.0", None), (None, "7.0"))] == [
        "nixl_cu12",
        "nixl_cu13",
        "nixl_rocm",
    ]
    assert choose_backends("", has_efa=True) == ["LIBFABRIC", "UCX"]
    assert choose_backends("auto", has_efa=False) == choose_backends("ucx", has_efa=True) == ["UCX"]


@given(st.lists(st.integers(1, 20), min_size=1, max_size=8), st.integers(1, 30))
def test_splitting_a_read_into_size_limited_parts_covers_every_byte_once(sizes, max_bytes):
    def list_bytes(extents):
        return [(remote + i, local + i) for remote, local, size in zip(*extents, strict=True) for i in range(size)]

    whole = Extents(np.arange(len(sizes)) * 100, np.arange(len(sizes)) * -50, np.array(sizes))
    parts = nixl.split_extents(whole, max_bytes)
    assert [pair for part, _ in parts for pair in list_bytes(part)] == list_bytes(whole)
    assert all(part.sizes.min() > 0 and part.sizes.sum() == nbytes <= max_bytes for part, nbytes in parts)
