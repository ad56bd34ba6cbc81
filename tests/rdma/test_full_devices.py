"""A device whose queue pairs are nearly all in use."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path as FilePath
from typing import Any

import numpy as np
import pytest

from kvferry.errors import OverloadedError
from kvferry.transfer.verbs import connection
from kvferry.transfer.verbs.device import Limits, Port
from kvferry.transfer.verbs.gid import choose_gid
from kvferry.types import Path
from tests.rdma.raw_peer import RawPeer
from tests.transfer.devices import ADDRESS
from tests.transfer.ferry_rig import LAYOUT, PATIENCE, POLICIES, Rig, send, spans_by_layer
from tests.transfer.hand_made import Writer, refused
from tests.transfer.transports.target_rig import Target


@contextlib.contextmanager
def small_devices() -> Iterator[None]:
    """Those opened within say that they have room for so few queue pairs that a link may have one."""
    read = connection._read_limits

    def limits(device: Any) -> Limits:
        return replace(read(device), qp=3)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(connection, "_read_limits", limits)
        yield


@pytest.mark.parametrize("small", ["ours", "the peer's"])
def test_link_uses_fewer_queue_pairs_when_the_rdma_device_runs_out_of_resources(
    small: str, port: Port, tmp_path: FilePath
) -> None:
    with contextlib.closing(Rig(tmp_path)) as rig:
        with small_devices() if small == "the peer's" else contextlib.nullcontext():
            target = rig.target()
        with small_devices() if small == "ours" else contextlib.nullcontext():
            source = rig.source(POLICIES[Path.RDMA])
        grant = target.gate.open(20)
        blocks = source.blocks(20)
        handoff = source.engine.open(target.ticket(grant), blocks, PATIENCE)
        send(handoff, spans_by_layer(grant, LAYOUT.layers))
        report = handoff.finish().result(PATIENCE)
        assert (report.path, report.detail) == (Path.RDMA, "streams: 1, limited by device resources")
        assert np.array_equal(target.pages(grant), source.pages(blocks, 20))


@pytest.mark.usefixtures("plaintext")
def test_device_short_of_queue_pairs_accepts_each_peers_first_connection_and_refuses_a_second(
    port: Port, tmp_path: FilePath
) -> None:
    with small_devices():
        target = Target.make(tmp_path)
    with contextlib.ExitStack() as made:
        made.callback(target.close)
        first, *_ = [made.enter_context(RawPeer(target, port)) for _ in range(5)]
        further = made.enter_context(Writer(target, Path.TCP))
        further.token = first.token
        queue = first.queue.address(choose_gid(port, ip_address(ADDRESS)))
        further.say(further.hello(path=Path.RDMA, stream=1, queue=queue))
        assert isinstance(refused(further), OverloadedError)
        assert not first.is_cut_off()
