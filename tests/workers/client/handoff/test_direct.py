"""Hand-offs over the real NIXL library, from another process, with each side's sidecar in a process of its own."""

import asyncio
import gc
import socket
import subprocess
import sys
import weakref
from contextlib import ExitStack
from dataclasses import replace
from importlib.util import find_spec
from itertools import count
from types import SimpleNamespace

import numpy as np
import pytest
import torch

import kvferry
from kvferry import errors
from kvferry.types import DevicePath, Path
from kvferry.workers.handoff.direct import speeds
from tests.fakes.freezing import frozen
from tests.workers.client.sources import LAYOUTS, SidecarProcess, SourceError, SourceProcess
from tests.workers.conftest import SPEC, random_kv, wait_until

pytestmark = [
    pytest.mark.skipif(not find_spec("nixl_cu13"), reason="nixl-cu13 is not installed"),
    pytest.mark.xdist_group("client-nixl"),
    pytest.mark.slow,
]

SOURCE = random_kv(24, 4)
local_ranks = count()


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        patch.setenv("UCX_TLS", "tcp")  # The source's CPU then serves each read, so freezing it stalls them.
        patch.setenv("UCX_NET_DEVICES", "lo")
        directory = tmp_path_factory.mktemp("direct")
        started = {"theirs": SidecarProcess(directory / "a"), "ours": SidecarProcess(directory / "b"), "source": SourceProcess()}
        for process in started.values():
            stack.callback(process.kill)
        yield SimpleNamespace(**started)


class Rig:
    """Registers sources in the other process and receivers in this one."""

    def __init__(self, hosts, stack):
        self.hosts = hosts
        self.source = hosts.source
        self._stack = stack
        stack.callback(self.source.close)

    def add_source(self, kv=SOURCE, spec=SPEC, device_path="nixl", **options):
        return self.source.register(spec, self.hosts.theirs.path, next(local_ranks), kv, device_path=device_path, **options)

    def connect(self, spec=SPEC, kind=kvferry.Client):
        client = kind(spec, self.hosts.ours.path, local_rank=next(local_ranks))
        self._stack.callback(client._close_and_wait)
        return client

    def add_receiver(self, device_path="nixl"):
        target = np.zeros_like(SOURCE)
        return self.connect().register(target, device_path=device_path), target

    def hand_off(self, address, cache, blocks=range(24)):
        name = f"whole-{next(local_ranks)}"
        self.source.offer(address, name, blocks)
        return cache.receive(name, blocks, address).result()

    def stall(self, address, cache, blocks):
        """Return a context in which the source is frozen, and its receive once that has posted a read of ``blocks``."""
        assert list_paths(self.hand_off(address, cache, [23])) == {Path.NIXL}
        self.source.offer(address, "stalled", blocks)
        self._stack.enter_context(freezing := ExitStack()).enter_context(frozen(self.source.process.pid))
        incoming = cache.receive("stalled", blocks, address)
        wait_until(lambda: any(each._posted for each in list(cache._session._direct.reader._sources.values())))
        return freezing, incoming


@pytest.fixture
def rig(hosts):
    with ExitStack() as stack:
        yield Rig(hosts, stack)


def list_paths(reports):
    return {report.path for report in reports}


def assert_staged(reports, why):
    assert Path.NIXL not in list_paths(reports)
    assert all(why in report.detail for report in reports), reports


def assert_held(incoming, cause):
    with pytest.raises(kvferry.BlocksHeldError) as held:
        incoming.result()
    assert isinstance(held.value.error, cause)
    assert not isinstance(held.value, kvferry.KvferryError)
    assert not incoming.done()


@pytest.mark.parametrize(("theirs", "ours"), list(zip(LAYOUTS, [*list(LAYOUTS)[1:], "whole"], strict=True)))
def test_nixl_handoff_between_different_cache_layouts_delivers_equal_bytes(rig, theirs, ours):
    address = rig.add_source(layout=theirs)
    target = LAYOUTS[ours](np.zeros_like(SOURCE))
    cache = rig.connect().register(target, device_path=DevicePath.NIXL)
    rig.source.offer(address, "r", [9, 23, 0, 1])
    [report] = cache.receive("r", [23, 2, 3, 0], address).result()
    assert (report.path, report.bytes, report.detail) == (Path.NIXL, 4 * SPEC.layout.block_bytes, "")
    assert rig.source.wait(address, "r") == [report]
    expected = np.zeros_like(SOURCE)
    expected[:, :, [23, 2, 3, 0]] = SOURCE[:, :, [9, 23, 0, 1]]
    assert np.array_equal(np.array(target), expected)


def test_mla_latent_in_torch_tensors_takes_the_direct_path(rig):
    spec = replace(SPEC, heads=1, latent=True)
    kv = SOURCE[:, :1, :, :, :1].copy()
    target = [[torch.zeros(kv.shape[2:])] for _ in kv]
    cache = rig.connect(spec).register(target, device_path="nixl")
    assert list_paths(rig.hand_off(rig.add_source(kv, spec), cache)) == {Path.NIXL}
    assert np.array_equal([[tensor.numpy()] for [tensor] in target], kv)


def test_handoff_between_different_tensor_parallel_sizes_uses_nixl_without_staging(rig):
    specs = [replace(SPEC, tp_rank=rank, tp_size=2) for rank in range(2)]
    shards = np.split(SOURCE, 2, axis=4)
    whole = rig.add_source()
    rig.source.offer(whole, "split", range(24), num_receivers=2)
    for spec, shard in zip(specs, shards, strict=True):
        cache = rig.connect(spec).register(half := np.zeros(shard.shape, shard.dtype), device_path="nixl")
        assert list_paths(cache.receive("split", range(24), whole).result()) == {Path.NIXL}
        assert np.array_equal(half, shard)
    halves = list(map(rig.add_source, shards, specs))
    (cache, target) = rig.add_receiver()
    for address in halves:
        rig.source.offer(address, "join", range(24))
    assert [report.path for report in cache.receive("join", range(24), halves).result()] == [Path.NIXL] * 2
    assert np.array_equal(target, SOURCE)


def test_early_kv_chunks_are_transferred_before_the_last_is_written(rig):
    address = rig.add_source()
    (cache, target) = rig.add_receiver()
    incoming = cache.receive("r", [2, 0, 1], address)
    rig.source.send(address, "r", 3)
    rig.source.write(address, "r", [9])
    wait_until(lambda: np.array_equal(target[:, :, 2], SOURCE[:, :, 9]))
    assert not incoming.outcome.done()
    for layer in 2, 0, 1:
        rig.source.write(address, "r", [4, 7], layer, metadata=b"first token")
    assert list_paths(incoming.result()) == {Path.NIXL}
    assert incoming.metadata == b"first token"
    assert np.array_equal(target[:, :, [2, 0, 1]], SOURCE[:, :, [9, 4, 7]])
    assert not target[:, :, 3:].any()


def test_handoff_falls_back_to_host_staging_if_layers_have_different_block_ids(rig):
    address = rig.add_source()
    (cache, target) = rig.add_receiver("auto")
    rig.source.send(address, "r", 2)
    for layer in range(3):
        rig.source.write(address, "r", [layer, layer + 10], layer)
    assert_staged(cache.receive("r", [5, 6], address).result(), "layer")
    assert all(np.array_equal(target[layer, :, [5, 6]], SOURCE[layer, :, [layer, layer + 10]]) for layer in range(3))


def test_single_receive_can_opt_into_host_staging(rig):
    address = rig.add_source()
    (cache, target) = rig.add_receiver()
    rig.source.offer(address, "r", range(24))
    assert_staged(cache.receive("r", range(24), address, staged=True).result(), "the receiver asked for it")
    assert np.array_equal(target, SOURCE)
    assert list_paths(rig.hand_off(address, cache)) == {Path.NIXL}


@pytest.mark.parametrize("why", ["does not offer it", "bytes of the test pattern were wrong"])
def test_unusable_direct_transport_falls_back_to_staging_with_auto_and_fails_if_required(rig, why, caplog):
    address = rig.add_source(device_path="nixl" if "pattern" in why else "staged")
    if "pattern" in why:
        rig.source.spoil_pattern(address)
    cache, target = rig.add_receiver("auto")
    assert_staged(rig.hand_off(address, cache), why)
    assert any("suspended" in message and why in message for message in caplog.messages)
    assert np.array_equal(target, SOURCE)
    rig.source.offer(address, "r", range(24))
    with pytest.raises(errors.ConfigError, match=why):
        rig.add_receiver("nixl")[0].receive("r", range(24), address).result()
    with pytest.raises(SourceError, match="PeerUnavailableError"):
        rig.source.wait(address, "r")


def test_requiring_direct_rdma_fails_at_registration_for_a_cache_in_host_memory(rig):
    with pytest.raises(errors.ConfigError, match="host memory"):
        rig.add_receiver("rdma")


@pytest.mark.parametrize("device_path", ["auto", "nixl"])
def test_unreachable_source_does_not_count_as_a_failure_of_the_direct_transport(rig, device_path, caplog):
    address = rig.add_source()
    (cache, _) = rig.add_receiver(device_path)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        gone = f"127.0.0.1:{closed.getsockname()[1]}/{address.partition('/')[2]}"
        for name in "first", "second":
            with pytest.raises(errors.PeerUnavailableError, match="did not reach its peer"):
                cache.receive(name, [0], gone).result()
    assert not any("suspended" in message for message in caplog.messages)


@pytest.mark.parametrize("flaw", ["gaps", "share"])
def test_cache_unfit_for_direct_transfer_uses_host_staging_in_auto_mode_and_is_refused_in_nixl_mode(rig, flaw):
    kv = np.zeros((3, 2, 48, 4, 4, 16), np.float32)[:, :, ::2] if flaw == "gaps" else [np.zeros_like(SOURCE[0])] * 3
    client = rig.connect()
    with pytest.raises(errors.InvalidRequestError, match="invalid device_path 'nvlink'"):
        client.register(kv, device_path="nvlink")
    with pytest.raises(errors.ConfigError, match=flaw):
        client.register(kv, device_path="nixl")
    source = np.stack([SOURCE[0]] * 3)
    assert_staged(rig.hand_off(rig.add_source(source), client.register(kv, device_path="auto")), flaw)
    assert np.array_equal(kv, source)


@pytest.mark.parametrize("cause", [errors.CancelledByCallerError, errors.DeadlineExceededError])
def test_failed_receive_keeps_its_blocks_reserved_until_its_nixl_read_from_a_frozen_sender_ends(rig, cause, caplog):
    address = rig.add_source()
    (cache, target) = rig.add_receiver()
    freezing, incoming = rig.stall(address, cache, [0, 1])
    with freezing:
        if cause is errors.CancelledByCallerError:
            incoming.abort()
        else:  # A short timeout could pass before the read is posted.
            incoming._jobs.loop.call_soon_threadsafe(incoming._timer._run)
        assert_held(incoming, cause)
        (warning,) = (message for message in caplog.messages if "holding the blocks" in message)
        assert ("was aborted" if cause is errors.CancelledByCallerError else "timed out") in warning
        with pytest.raises(errors.InvalidRequestError, match="1 hand-offs still use the cache"):
            cache.unregister_memory().result()
        assert not target[:, :, :2].any()
    assert isinstance(incoming.future.exception(30), cause)
    assert np.array_equal(target[:, :, :2], SOURCE[:, :, :2])  # This write would have spoiled the blocks' next owner.
    with pytest.raises(cause):
        incoming.result()
    assert list_paths(rig.hand_off(address, cache)) == {Path.NIXL}


async def test_awaiting_a_receive_can_be_cancelled_promptly_while_its_sender_is_frozen(rig):
    cache = await rig.connect(kind=kvferry.AsyncClient).register(np.zeros_like(SOURCE), device_path="nixl")
    freezing, incoming = rig.stall(rig.add_source(), cache, [0])
    with freezing:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(incoming, 0.01)
        with pytest.raises(kvferry.BlocksHeldError):
            await incoming
        assert not incoming.done()


@pytest.mark.parametrize(("num_held", "path"), [(2, Path.NIXL), (3, None)])
def test_receiver_falls_back_to_host_staging_once_stalled_nixl_reads_tie_up_an_eighth_of_its_blocks(rig, num_held, path):
    address = rig.add_source()
    (cache, target) = rig.add_receiver()
    healthy = rig.connect().register(SOURCE.copy(), device_path="nixl")
    freezing, incoming = rig.stall(address, cache, range(num_held))
    with freezing:
        incoming.abort()
        assert_held(incoming, errors.CancelledByCallerError)
        healthy.send("r", 4).write(range(10, 14))
        reports = cache.receive("r", range(10, 14), healthy.address).result()
        assert np.array_equal(target[:, :, 10:14], SOURCE[:, :, 10:14])
    if path is None:
        assert_staged(reports, "hold 3 of 24 blocks")
    else:
        assert list_paths(reports) == {path}


def test_reader_fails_if_the_source_reuses_its_blocks_during_the_read(rig, monkeypatch):
    address = rig.add_source()
    (cache, target) = rig.add_receiver()
    rig.hand_off(address, cache)
    reader = cache._session._direct.reader
    lent = []
    read = reader.read

    def postpone(*arguments):
        lent.append(arguments)
        return lambda: None

    monkeypatch.setattr(reader, "read", postpone)
    rig.source.offer(address, "r", range(24))
    incoming = cache.receive("r", range(24), address)
    wait_until(lent.copy)
    with frozen(rig.hosts.theirs.process.pid):  # The reader cannot learn of the withdrawal before it has read everything.
        rig.source.reuse(address, "r")
        read(*lent[0])
        wait_until(lambda: np.all(target == -1))
        assert not incoming.outcome.done()
    assert isinstance(incoming.future.exception(30), errors.PeerError)


def test_close_returns_during_a_stalled_read_and_keeps_the_cache_alive_until_the_read_ends(rig):
    client = rig.connect()
    target = np.zeros_like(SOURCE)
    cache = client.register(target, device_path="nixl")
    memory = weakref.ref(target)
    freezing, incoming = rig.stall(rig.add_source(), cache, [0, 1])
    with freezing:
        client.close()
        assert_held(incoming, errors.CancelledByCallerError)
        ended = incoming.future
        client._transfer = None  # The rig still has the client.
        del cache, target, incoming
        gc.collect()
        assert memory() is not None
    assert isinstance(ended.exception(30), errors.CancelledByCallerError)
    del ended
    wait_until(lambda: gc.collect() >= 0 and memory() is None)


def test_stalled_nixl_read_stays_pending_across_sidecar_restarts_and_does_not_break_later_handoffs(rig):
    address = rig.add_source()
    (cache, target) = rig.add_receiver()
    freezing, incoming = rig.stall(address, cache, [0, 1])
    with freezing:
        for sidecar in rig.hosts.ours, rig.hosts.theirs:
            sidecar.kill()
            sidecar.start()
        assert_held(incoming, errors.PeerUnavailableError)
        wait_until(lambda: cache.is_attached)
        assert not incoming.done()
    assert isinstance(incoming.future.exception(30), errors.PeerUnavailableError)
    address = wait_until(lambda: rig.source.find_new_address(address))
    assert list_paths(rig.hand_off(address, cache)) == {Path.NIXL}
    assert np.array_equal(target, SOURCE)


def test_nixl_handoffs_work_after_cache_memory_is_unregistered_and_registered_again(rig):
    sender = rig.connect().register(SOURCE.copy(), device_path="nixl")
    (cache, target) = rig.add_receiver()
    for number, each in enumerate((cache, sender, cache)):
        expected = sender.expect(str(number))
        target[...] = 0
        each.unregister_memory().result()
        assert each._session._direct.reader is None
        each.register_memory().result()
        incoming = cache.receive(str(number), range(24), sender.address, note=b"kept")
        assert expected.result() == b"kept"
        sender.send(str(number), 24).write(range(24))
        assert list_paths(incoming.result()) == {Path.NIXL}
        assert np.array_equal(target, SOURCE)


@pytest.mark.parametrize("moment", ["before", "meanwhile"])
def test_receive_waits_while_the_senders_memory_is_unregistered(rig, moment):
    sender = rig.connect().register(SOURCE.copy(), device_path="nixl")
    (cache, target) = rig.add_receiver()
    outgoing = sender.send("first", 1)
    outgoing.write([0])
    assert cache.receive("first", [0], sender.address).result() == outgoing.result()
    if moment == "meanwhile":
        sender.unregister_memory().result()
    expected = sender.expect("r")
    incoming = cache.receive("r", range(24), sender.address)
    expected.result()
    sender.unregister_memory().result()
    sender.register_memory().result()
    sender.send("r", 24).write(range(24))
    assert list_paths(incoming.result()) == {Path.NIXL}
    assert np.array_equal(target, SOURCE)


FORK_AND_EXIT = """
import os, sys, time
import numpy as np
import kvferry

class Memory(bytearray):
    def __del__(self, write=os.write):
        write(2, b"the cache was freed")

spec = kvferry.KVSpec("model-a", layers=3, heads=4, head_dim=16, dtype="float32", block_tokens=4)
client = kvferry.Client(spec, sys.argv[1], local_rank=int(sys.argv[2]))
cache = client.register(np.ndarray((3, 2, 24, 4, 4, 16), np.float32, Memory(1 << 18)), device_path="nixl")
cache.receive("before", [0], sys.argv[3]).result()
if not (pid := os.fork()):
    client.close()
    sys.exit()
assert os.waitpid(pid, 0)[1] == 0
print(cache.receive("after", [0], sys.argv[3]).result()[0].path.value, flush=True)
input()
incoming = cache.receive("stalled", [0], sys.argv[3])
while not any(each._posted for each in cache._session._direct.reader._sources.values()):
    time.sleep(0.01)
"""


def test_fork_does_not_disturb_nixl_and_exit_does_not_wait_for_a_stalled_read(rig):
    address = rig.add_source()
    for name in "before", "after", "stalled":
        rig.source.offer(address, name, [0])
    command = [sys.executable, "-c", FORK_AND_EXIT, rig.hosts.ours.path, str(next(local_ranks)), address]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as reader:
        try:
            assert reader.stdout.readline() == "nixl\n"
            with frozen(rig.source.process.pid):
                _, log = reader.communicate("\n", 60)
                rig.source.kill()  # UCX's emulation of reads over TCP could abort it at any time after it resumes.
                rig.source.start()
        finally:
            reader.kill()
    assert reader.returncode == 0, log
    assert "can still write its cache" in log
    assert "the cache was freed" not in log
    assert "Traceback" not in log


def test_auto_times_both_paths(hosts, monkeypatch):
    timed = []
    borrowed = []
    add_trial = speeds.PathSpeeds.add_trial

    def record(self, source, load_bytes, sent, rate):
        timed.append((sent.path, load_bytes / sent.num_bytes))
        add_trial(self, source, load_bytes, sent, rate)

    monkeypatch.setattr(speeds.PathSpeeds, "add_trial", record)
    monkeypatch.setattr(speeds.PathSpeeds, "borrow", lambda self, _, __, sent, rate: borrowed.append((self, sent.path)))
    monkeypatch.setattr(speeds, "_MIN_TIMED_SHARE", 0)
    monkeypatch.setattr(speeds, "_MIN_TRIAL_BYTES", 1)
    monkeypatch.setattr(speeds, "_SIZE_CLASSES", (1,))
    with ExitStack() as stack:
        rig = Rig(hosts, stack)
        address = rig.add_source(device_path="auto")
        rig.add_receiver("auto")
        cache, target = rig.add_receiver("auto")
        for _ in range(4):
            target[:] = 0
            reports = rig.hand_off(address, cache)
            assert sum(report.bytes for report in reports) == SOURCE.nbytes
            assert np.array_equal(target, SOURCE)
        wait_until(lambda: len(borrowed) >= 2)
        assert [path for _, path in borrowed[:2]] == [DevicePath.NIXL, DevicePath.STAGED]
        assert len({rank for rank, _ in borrowed}) == 1  # Only the idle receiver gets them.
    assert timed[:2] == [(DevicePath.NIXL, 24), (DevicePath.STAGED, 24)]
    assert [divisor for _, divisor in timed].count(1) == 4
