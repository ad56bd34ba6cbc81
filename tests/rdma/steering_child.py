"""Probes and steers rails from host C of ``railed_hosts`` with three ports. The arguments are the far host and a directory."""

import contextlib
import itertools
import sys
from pathlib import Path

import numpy as np

from kvferry.native.status import Status
from kvferry.transfer.transport import Batch, Op, Scope
from tests.transfer import devices
from tests.transfer.transports.target_rig import PATIENCE, address
from tests.transfer.transports.transport_rig import RealEnds, offsets, statuses, wait_until

PAGE = 16384
NUM_PAGES = 4
PORTS = [f"rxe_C{number}/1" for number in (1, 2, 3)]


def check(ends):
    adapters = ends.ours.adapters
    batch_ids = itertools.count(1)
    ends.open_window(1, 1, offsets(0), offsets(PAGE * NUM_PAGES))

    def write(link):
        ends.near += 1
        pages = [offsets(page * PAGE) for page in range(NUM_PAGES)]
        batches = [Batch(next(batch_ids), Op.WRITE, page, page, offsets(PAGE), scope=Scope(1, 1)) for page in pages]
        assert statuses(link, *batches) == [Status.OK] * NUM_PAGES
        assert np.array_equal(ends.far, ends.near)

    def write_until_rails_are(*expected):
        wait_until(lambda: write(ends.link) or tuple(use.rails for use in adapters.uses.counts()) == expected)

    others = [ends.connect(), ends.connect()]
    write_until_rails_are(2, 2, 2)
    for link in others:
        link.end()
    adapters.avoid(PORTS[:2])
    write_until_rails_are(0, 0, 2)
    adapters.avoid(PORTS[:1])
    write_until_rails_are(0, 1, 1)
    adapters.avoid([])
    adapters.avoid(PORTS[1:], "target")
    write_until_rails_are(2, 0, 0)
    adapters.avoid(PORTS)
    write(ends.link)

    for port in PORTS:
        probe = ends.transport.connect_rail(ends.peer.endpoint, address("target"), PATIENCE, port)
        route = "target", port, port.replace("C", "D")
        before = adapters.uses.traffic().get(route, (0, 0))
        write(probe)
        nbytes, seconds = np.subtract(adapters.uses.traffic()[route], before)
        assert (probe.peer_port, probe.left(), nbytes) == (route[2], 1, PAGE * NUM_PAGES)
        assert seconds > 0
    num_writes = next(batch_ids) - 1
    assert len(ends.tags(num_writes)) == num_writes


if __name__ == "__main__":
    devices.FAR_HOST = sys.argv[1]
    with contextlib.closing(RealEnds(PAGE * NUM_PAGES, Path(sys.argv[2]), "rdma")) as made:
        check(made)
