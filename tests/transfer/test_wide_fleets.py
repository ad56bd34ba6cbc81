"""Many links on the process's shared threads: their bounds, and that no peer holds up another."""

import resource
from contextlib import closing
from dataclasses import replace
from functools import partial

import numpy as np
import pytest

from kvferry.errors import PeerUnavailableError
from kvferry.transfer.setup_threads import OUTBOUND
from kvferry.types import Path
from tests.transfer.ferry_rig import LAYOUT, PATIENCE, POLICIES, Rig
from tests.transfer.fleet import RANKS_PER_SIDECAR, SECONDS, RanksProcess

pytestmark = pytest.mark.slow

NUM_PREFILL_RANKS = 32
MAX_THREADS = 64
MAX_SPARE_WINDOWS_PER_RANK = 1024


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("path", "num_decode_ranks"),
    [pytest.param(Path.TCP, 144, marks=pytest.mark.extended), (Path.TCP, 8), (Path.SHM, 8), (Path.RDMA, 8)],
)
def test_sending_from_32_to_144_ranks_needs_at_most_64_threads_per_sidecar(tmp_path, path, num_decode_ranks):
    """Each process has all links of one sidecar, and the far ends of the other's. Rings make the full width costly in memory."""
    if resource.getrlimit(resource.RLIMIT_NOFILE)[1] < 8192:
        pytest.skip("the limit on open files is below 8,192")
    layout = replace(LAYOUT, blocks=NUM_PREFILL_RANKS)
    pairs = [(p, d) for p in range(NUM_PREFILL_RANKS) for d in range(num_decode_ranks) if min(p, d) < RANKS_PER_SIDECAR]
    with RanksProcess(tmp_path, path, layout) as prefill, RanksProcess(tmp_path, path, layout) as decode:
        prefill.call("add_sources", NUM_PREFILL_RANKS)
        decode.call("add_targets", num_decode_ranks)
        is_checked = [path is not Path.RDMA and max(p, d) < RANKS_PER_SIDECAR for p, d in pairs]
        tickets = decode.call("open_grants", [(d, 16, int(every)) for (_, d), every in zip(pairs, is_checked, strict=True)])
        sent = prefill.call("send", [(p, ticket) for (p, _), ticket in zip(pairs, tickets, strict=True)])
        received = decode.call("receive", tickets)
        assert path is Path.RDMA or received == sent
        assert decode.call("count_links") == len(pairs)
        (prefill_threads, _) = prefill.call("get_peaks")
        (decode_threads, num_windows) = decode.call("get_peaks")
    print(f"{len(pairs)} links: {prefill_threads} and {decode_threads} threads, {num_windows} windows")
    assert max(prefill_threads, decode_threads) <= MAX_THREADS
    num_bound = len(pairs) * 2 * layout.layers * layout.tensors
    assert path is not Path.RDMA or 0 < num_windows <= RANKS_PER_SIDECAR * MAX_SPARE_WINDOWS_PER_RANK + num_bound


@pytest.mark.parametrize("path", [Path.TCP, Path.SHM])
def test_frozen_and_dead_receivers_hold_up_no_other_peer(tmp_path, path):
    """More peers than there are threads freeze, with full sockets or rings and with connection attempts under way."""
    layout = replace(LAYOUT, head_dim=256, blocks=16)
    tokens = layout.blocks * layout.block_tokens
    num_linked = 24
    with closing(Rig(tmp_path)) as rig, RanksProcess(tmp_path, path, layout) as frozen:
        source = rig.source(POLICIES[path], layout)
        healthy = rig.target(layout)
        frozen.call("add_targets", num_linked + RANKS_PER_SIDECAR)
        tickets = frozen.call("open_grants", [(rank, tokens, 0) for rank in range(num_linked + RANKS_PER_SIDECAR)])
        for ticket in tickets[:num_linked]:
            source.engine.connect(ticket)
        frozen.freeze()
        stalled = [source.engine.open(ticket, source.blocks(tokens), SECONDS) for ticket in tickets[:num_linked]]
        for handoff in stalled:
            handoff.send_all()
        dials = [OUTBOUND.submit(each.target.incarnation, partial(source.engine.connect, each)) for each in tickets[num_linked:]]

        def hand_off():
            grant = healthy.gate.open(tokens)
            blocks = source.blocks(tokens)
            begin = partial(source.engine.open, healthy.ticket(grant), blocks, PATIENCE)
            (handoff := OUTBOUND.submit(healthy.address.incarnation, begin).result(PATIENCE)).send_all()
            handoff.future.result(PATIENCE)
            healthy.gate.wait_complete(grant)
            assert np.array_equal(healthy.pages(grant), source.pages(blocks, tokens))
            healthy.gate.adopt(grant)

        hand_off()
        assert not any(handoff.future.done() for handoff in stalled)
        assert not all(dial.done() for dial in dials)
        frozen.kill()
        hand_off()
        for future in [*dials, *(handoff.future for handoff in stalled)]:
            assert isinstance(future.exception(PATIENCE), PeerUnavailableError)
