"""The sidecars' settings apply to the direct RDMA path. It runs on the no-op verbs provider; tests/rdma checks its bytes."""

import contextlib
import sys
import threading
import time

import pytest

from kvferry.errors import KvferryError
from kvferry.types import Path
from kvferry.workers.handoff.direct import choice, dmabufs, nixl_agent, paths
from kvferry.workers.handoff.direct.pattern import Pattern
from tests.support.certificates import Pki
from tests.support.daemons import Daemon
from tests.workers.handoff.direct.rdma_ranks import POOL_BYTES, SOURCE, TARGET, Rank, start, wait_until


@pytest.fixture
def connect(tmp_path, monkeypatch):
    """Return a function that starts two sidecars with the given flags, and returns a rank of each."""
    read = Pattern.read
    monkeypatch.setattr(Pattern, "read", lambda *arguments: (read(*arguments)[0], lambda: 0))
    with contextlib.ExitStack() as stack:

        def run(*flags, **options):
            within = (sys.executable, "-m", "tests.support.noop_daemon", str(tmp_path))
            sidecars = []
            for name in "pd":
                sidecars.append(Daemon(name, tmp_path, "", *flags, pool_bytes=POOL_BYTES, within=within))
                stack.callback(sidecars[-1].kill)
            return [Rank(stack, sidecar, **options) for sidecar in sidecars]

        yield run


def hand_off(sender, receiver):
    (send,), (load,) = start([sender], [receiver])
    (report,) = load.result()
    send.result()
    return report


def test_direct_rdma_handoff_works_between_sidecars_that_use_mtls(connect, tmp_path):
    report = hand_off(*connect(f"--mtls-dir={Pki(tmp_path / 'pki') / 'sidecar'}"))
    assert (report.path, report.target.node) == (Path.RDMA_DIRECT, "d")


def test_every_cache_group_is_handed_off_by_direct_rdma(connect):
    sender, receiver = connect(has_groups=True)
    for name in "ab":
        send = sender.cache.send(name, len(SOURCE))
        send.write(SOURCE, other_blocks=[SOURCE[:3]], metadata=b"token")
        load = receiver.cache.receive(name, TARGET, sender.cache.address, other_blocks=[TARGET[:2]])
        page = sender.kv[0][0][0].nbytes
        assert [(each.path, each.bytes // page) for each in load.result()] == [(Path.RDMA_DIRECT, size) for size in (10, 4, 4)]
        assert (load.metadata, len(send.result())) == (b"token", 3)


def test_direct_rdma_starts_working_once_the_kernel_has_loaded_its_rdma_modules(connect, monkeypatch):
    is_loaded = threading.Event()
    lend = dmabufs.Loan

    def lend_or_refuse(*arguments):
        if not is_loaded.is_set():
            raise OSError("the sidecar uses no RDMA device")
        return lend(*arguments)

    monkeypatch.setattr(dmabufs, "Loan", lend_or_refuse)
    monkeypatch.setattr(paths, "has_rdma_stack", is_loaded.is_set)
    monkeypatch.setattr(paths, "_CHECK_SECONDS", 0.01)
    monkeypatch.setattr(choice, "_MIN_BACKOFF_SECONDS", 0.01)
    monkeypatch.setattr(nixl_agent, "list_packages", lambda *_: [])
    others = set(threading.enumerate())
    sender, receiver = connect(device_path="auto")
    waiting = [each for each in threading.enumerate() if each.name == "kvferry-lend" and each not in others]
    assert hand_off(sender, receiver).path is Path.SHM

    earlier = sender.cache.send("earlier", len(SOURCE))
    earlier.write(SOURCE)
    is_loaded.set()
    wait_until(lambda: not any(each.is_alive() for each in waiting))
    (report,) = receiver.cache.receive("earlier", TARGET, sender.cache.address).result()
    assert report.path is Path.SHM  # The sidecar does not know the blocks of an offer that was made before the loan.
    earlier.result()
    wait_until(lambda: hand_off(sender, receiver).path is Path.RDMA_DIRECT)


def test_direct_rdma_obeys_the_sidecars_stream_count_and_send_rate_limit(connect, tmp_path):
    sender, receiver = connect("--streams=3", "--max-send-rate=200KB/s")
    hand_off(sender, receiver)
    started = time.monotonic()
    report = hand_off(sender, receiver)
    assert report.bytes == sender.read()[:, :, SOURCE].nbytes
    assert time.monotonic() - started > (report.bytes - (64 << 10)) / 200e3  # The last frame need not wait for its own share.
    wait_until(lambda: (tmp_path / "p.log").read_text().count("RDMA rail connected") == 3)


def test_full_verification_refuses_a_path_without_checksums(connect):
    with pytest.raises(KvferryError, match="--verify=full"):
        hand_off(*connect("--verify=full"))
