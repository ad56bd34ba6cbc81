"""Leaves a grant bound to a rail that is newer than the target's spare memory windows, and waits to be killed."""

import sys
from pathlib import Path

import numpy as np

from tests.rdma.raw_peer import RawPeer
from tests.transfer.devices import PORTS
from tests.transfer.ferry_rig import Rig

target = Rig(Path(sys.argv[1])).target()
peers = []
for window in (1, 2):
    peers.append(RawPeer(target, PORTS[0]))
    target.regions.endpoint.open_window(window, 1, 0, np.zeros(1, np.uint64), np.full(1, 8, np.uint64))
    peers[-1].ask(window, 1)
    assert peers[-1].heard()[0] == 0
    if window == 1:
        assert target.regions.endpoint.close_window(window)
print("bound", flush=True)
sys.stdin.read()
