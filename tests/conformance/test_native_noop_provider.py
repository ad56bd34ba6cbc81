"""The RDMA data path over the no-op provider, which also brings it under the sanitizers."""

import math
from contextlib import closing

import numpy as np
import pytest

from kvferry.transfer import native
from tests.conformance.native_rig import tcp_sockets

core = pytest.importorskip("kvferry.transfer.native._core")


@pytest.mark.skipif(not hasattr(core, "NoopPair"), reason="the core has no RDMA support")
def test_core_posts_every_page_and_reports_its_arrival(tmp_path, monkeypatch):
    from kvferry.bench.handoff.noop import NoopProvider

    monkeypatch.setattr(native, "Endpoint", native.Endpoint)
    provider = NoopProvider(tmp_path)
    provider.install()
    pages = np.random.default_rng(0).permutation(512)[:256].astype(np.uint64) * 2048
    lengths, layers, tag = np.full_like(pages, 2048), np.arange(32) << 20, bytes(range(16))
    with closing(native.Endpoint()) as source, closing(native.Endpoint()) as target:
        for endpoint in (source, target):
            endpoint.register(np.zeros(32 << 20, np.uint8))
        link, served = source.connect_tcp(), 0
        for near, far in (tcp_sockets(), tcp_sockets()):
            with near, far:
                served = target.serve_tcp(served, far.fileno())
                link.add_stream(near.fileno())
        for window in range(1, 4):
            core.open_strided_window(target, window, 1, 0, pages, lengths, 1 << 20, 32)
            link.submit(window, 1, 0, window, 1, tag, 0, 0, pages, pages, lengths, math.inf, layers, layers)
            assert [completion[:3] for completion in link.poll(60)] == [(window, native.Status.OK, 16 << 20)]
            assert [(event.window, event.tag, event.nbytes) for event in target.events(60)] == [(window, tag, 16 << 20)]
            assert target.close_window(window)
        link.submit(9, 1, 0, 9, 1, tag, 0, 0, pages, pages, lengths, math.inf)
        assert link.poll(60)[0][1] is native.Status.STALE_WINDOW
    assert provider.posted_bytes == 48 << 20
