"""The RDMA data path over the no-op provider, which also brings it under the sanitizers."""

import itertools
import math
import random
import time
from contextlib import ExitStack, closing, nullcontext

import numpy as np
import pytest

from kvferry.native import core
from kvferry.native.status import EventKind, Status
from kvferry.transfer.verbs.connection import SEND_DEPTH
from kvferry.transfer.verbs.served import SLOT_BYTES
from tests.transfer.native.native_rig import tcp_sockets

pytestmark = pytest.mark.skipif(not hasattr(core, "NoopPair"), reason="the core has no RDMA support")

NUM_SLOTS = 512
NUM_LAYERS = 32
LAYER_BYTES = 1 << 20
TAG = bytes(range(16))
PAGES = np.random.default_rng(0).permutation(512)[:256].astype(np.uint64) * 2048
LENGTHS = np.full_like(PAGES, 2048)
LAYERS = np.arange(NUM_LAYERS) * LAYER_BYTES
PIECES = [(layer * LAYER_BYTES, LAYER_BYTES, 4096, 100 + layer) for layer in range(NUM_LAYERS)]


class Rig:
    """Two endpoints with two rails between them. On a device, the last layer is not writable."""

    def __init__(self, directory, stack, *, on_device):
        from kvferry.bench.handoff.noop import NoopProvider

        self.provider = NoopProvider(directory)
        stack.callback(lambda: self.provider)  # Its queue pairs must outlive the endpoints.
        self.source, self.target = (stack.enter_context(closing(core.Endpoint())) for _ in range(2))
        for endpoint in (self.source, self.target):
            size = NUM_LAYERS * LAYER_BYTES
            core.register_iova(endpoint, 0, size) if on_device else endpoint.register(np.zeros(size, np.uint8))
        self._numbers = itertools.count()
        self.link = self.connect(on_device=on_device)

    def connect(self, num_rails=2, *, on_device=False, num_regions=1):
        link = core.connect_verbs(self.source)
        served = 0
        for number in itertools.islice(self._numbers, num_rails):
            mailbox = np.zeros(NUM_SLOTS * SLOT_BYTES, np.uint8)
            (near, far) = tcp_sockets()
            pairs = [self.provider.open_pair(number, SEND_DEPTH, each) for each in (None, mailbox)]
            region, policy = (PIECES[:-1], (True, 0, 0)) if on_device else (object(), (False, 256, 2048))
            with near, far:
                served, _ = core.serve_verbs(self.target, served, far.fileno(), pairs[1], [region] * num_regions, mailbox, policy)
                link.add_rail(near.fileno(), pairs[0], [PIECES if on_device else 0] * num_regions, (0, 0, NUM_SLOTS))
        return link

    def write(self, window, layers=LAYERS, link=None):
        (link or self.link).submit(window, 1, 0, window, 1, TAG, 0, 0, PAGES, PAGES, LENGTHS, math.inf, layers, layers)
        ((_, status, nbytes, _),) = (link or self.link).poll(60)
        return status, nbytes

    def open_window(self, window):
        core.open_strided_window(self.target, window, 1, 0, PAGES, LENGTHS, LAYER_BYTES, NUM_LAYERS)


@pytest.fixture
def connect(tmp_path):
    with ExitStack() as stack:
        yield lambda on_device: Rig(tmp_path, stack, on_device=on_device)


def test_native_core_rdma_write_posts_all_its_bytes_and_the_receiver_reports_their_arrival(connect):
    rig = connect(on_device=False)
    for window in range(1, 4):
        rig.open_window(window)
        assert rig.write(window) == (Status.OK, 16 << 20)
        assert [(event.window, event.tag, event.nbytes) for event in rig.target.events(60)] == [(window, TAG, 16 << 20)]
        assert rig.target.close_window(window)
    assert rig.write(9)[0] is Status.STALE_WINDOW
    assert rig.provider.posted_bytes == 48 << 20


def test_transfers_wait_for_free_rdma_memory_windows_and_a_stalled_peer_cannot_take_them_all_in_the_native_core(connect):
    rig = connect(on_device=False)
    pages = np.arange(256, dtype=np.uint64) * 4096
    windows = itertools.count(1)

    def start(link):
        rig.target.open_window(window := next(windows), 1, 0, pages, LENGTHS)
        link.submit(window, 1, 0, window, 1, TAG, 0, 0, pages, pages, LENGTHS, math.inf)
        return link

    frozen, *others, last = [rig.connect(1) for _ in range(6)]
    assert [start(frozen).poll(60)[0][1] for _ in range(12)] == [Status.OK] * 12
    assert not start(frozen).poll(0.05)
    assert [start(link).poll(60)[0][1] for link in others] == [Status.OK] * 4
    assert not start(last).poll(0.05)
    assert core.NoopPair.count_windows() <= 4096 + 8  # Each rail may be allocating one.
    assert rig.target.close_window(1)
    assert last.poll(60)[0][1] is Status.OK
    assert rig.target.close_window(13)  # A grant that ends while it waits is refused.
    assert frozen.poll(60)[0][1] is Status.STALE_WINDOW
    rig.target.close()
    assert core.NoopPair.count_windows() == 0


def test_revoking_write_access_to_gpu_memory_completes_only_after_the_sender_acknowledges_it(connect):
    rig = connect(on_device=True)
    rig.open_window(1)
    assert rig.write(1, LAYERS[:-1]) == (Status.OK, 31 << 19)
    assert [event.kind for event in rig.target.events(60)] == [EventKind.ARRIVED]
    assert not rig.target.close_window(1)
    assert not rig.target.events(0.1)
    deadline = time.monotonic() + 60
    while not (events := rig.target.events(0)) and time.monotonic() < deadline:
        rig.link.poll(0.001)
    assert [(event.kind, event.window) for event in events] == [(EventKind.QUIET, 1)]
    assert rig.write(1, LAYERS[:-1])[0] is Status.STALE_WINDOW


def test_write_to_gpu_memory_without_a_remote_key_is_refused(connect):
    rig = connect(on_device=True)
    rig.open_window(1)
    assert rig.write(1, LAYERS[-1:])[0] is Status.OUTSIDE_WINDOW
    assert not rig.provider.posted_bytes


def test_tcp_link_cannot_write_device_memory(connect):
    rig = connect(on_device=True)
    rig.open_window(1)
    near, far = tcp_sockets()
    with closing(core.Endpoint()) as host, near, far:
        host.register(np.zeros(NUM_LAYERS * LAYER_BYTES, np.uint8))
        rig.target.serve_tcp(0, far.fileno())
        link = host.connect_tcp()
        link.add_stream(near.fileno())
        assert rig.write(1, LAYERS[:1], link)[0] is Status.NOT_REGISTERED


@pytest.mark.parametrize("num_rails", [1, 2, 3])
def test_concurrent_writes_of_any_size_are_reported_complete_to_both_sender_and_receiver_in_the_native_core(connect, num_rails):
    rig = connect(on_device=False)
    rng = random.Random(num_rails)
    windows = itertools.count(1)
    regions = [endpoint.register(np.empty(1 << 30, np.uint8)) for endpoint in (rig.source, rig.target)]  # No page is touched.
    link = rig.connect(num_rails, num_regions=2)
    for _ in range(40):
        sizes = {next(windows): rng.randrange(1, 1 << rng.choice([10, 24, 26, 28])) for _ in range(rng.randint(1, 4))}
        for window, nbytes in sizes.items():
            offsets = np.full(1, window % 4 << 28, np.uint64)
            lengths = np.full(1, nbytes, np.uint64)
            rig.target.open_window(window, 1, regions[1], offsets, lengths)
            link.submit(window, 1, rng.randrange(3), window, 1, TAG, *regions, offsets, offsets, lengths, math.inf)
        sent = {}
        arrived = {}
        while len(sent) < len(sizes):
            sent |= {batch: nbytes for batch, _, nbytes, _ in link.poll(60)}
        while len(arrived) < len(sizes) and (events := rig.target.events(60)):
            arrived |= {event.window: event.nbytes for event in events}
        assert sent == arrived == sizes
        assert all(map(rig.target.close_window, sizes))


def test_receiver_is_notified_promptly_if_a_batch_starts_on_one_rdma_connection_and_ends_on_another_in_the_native_core(connect):
    """The first slice is large, so the two small ones after it take the other rail. An unwoken rail sleeps 0.25 s."""
    rig = connect(on_device=False)
    num_late = 0
    offsets = np.arange(3 * 1024, dtype=np.uint64) * 2048
    lengths = np.repeat(np.array([2000, 8, 8], np.uint64), 1024)
    for window in range(1, 21):
        rig.target.open_window(window, 1, 0, offsets[:1], np.full(1, 6 << 20, np.uint64))
        rig.link.submit(window, 1, 0, window, 1, TAG, 0, 0, offsets, offsets, lengths, math.inf)
        assert rig.link.poll(60)[0][1] is Status.OK
        num_late += not (events := rig.target.events(0.15))
        assert [event.window for event in events or rig.target.events(60)] == [window]
        assert rig.target.close_window(window)
    assert num_late < 10


@pytest.mark.parametrize("ending", ["return", "raise", "wait", "cancel", "close"])
def test_native_core_posts_deferred_writes_and_control_messages_even_if_the_batching_callback_raises_or_cancels(connect, ending):
    rig = connect(on_device=False)
    links = [rig.connect(1) for _ in range(8)]
    completions = []
    rig.open_window(1)
    for link in links:  # With the rkeys known, a write could be posted at once.
        assert rig.write(1, LAYERS[:1], link)[0] is Status.OK
    before = rig.provider.posted_bytes

    def submit_all(_):
        for link in links:
            assert link.submit(2, 1, 0, 1, 1, TAG, 0, 0, PAGES[:1], PAGES[:1], LENGTHS[:1], math.inf) is Status.OK
            assert link.note(b"note") is Status.OK
        assert rig.provider.posted_bytes == before
        if ending == "raise":
            raise KeyError
        if ending == "wait":
            completions.extend(links[0].poll(60))
            assert rig.provider.posted_bytes == before + 8 * 2048
        elif ending != "return":
            links[0].cancel(2) if ending == "cancel" else links[0].end()

    with pytest.raises(KeyError) if ending == "raise" else nullcontext():
        core.call_batched(submit_all, None)
    first = {"cancel": Status.CANCELLED, "close": Status.PEER_LOST}.get(ending, Status.OK)
    assert rig.provider.posted_bytes == before + (7 + (first is Status.OK)) * 2048
    num_notes = 0
    while num_notes < 7 + (ending != "close"):  # No link is polled meanwhile.
        events = rig.target.events(60)
        assert events
        num_notes += sum(event.data == b"note" for event in events)
    completions += [link.poll(60)[0] for link in links[len(completions) :]]
    assert [status for _, status, _, _ in completions] == [first] + [Status.OK] * 7
