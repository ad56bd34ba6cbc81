"""Runs one endpoint in its own process: ``python -m tests.transfer.native.native_child ROLE PATH FDS SIZES``.

FDS lists the local memory, the peer's memory, the socket and, for shm, the ring and its two eventfds. Window 1 covers all
local memory. A ``target`` prints ``ready`` and then, for each input line, its pending events as JSON. An ``initiator`` writes
its whole memory to the peer in an endless loop and prints ``going`` after the first batch.
"""

from __future__ import annotations

import json
import sys
import time
from typing import Any

import numpy as np

from kvferry.native import core
from kvferry.native.status import EndpointEvent, Status, Verb
from tests.transfer.native.native_rig import EPOCH, NO_TAG, mapped, words


def run(role: str, path: str, fds: list[int], sizes: list[int]) -> None:
    endpoint: Any = core.Endpoint(0)
    region = endpoint.register(mapped(fds[0], sizes[0]))
    memories = [(0, fds[1], 0, 0, sizes[1])]
    if role == "target":
        endpoint.open_window(1, EPOCH, region, words(0), words(sizes[0]))
        if path == "shm":
            endpoint.serve_shm(*fds[2:6], memories)
        else:
            link = 0
            for fd in fds[2:]:
                link = endpoint.serve_tcp(link, fd)
        print("ready", flush=True)
        for _ in sys.stdin:
            events = [EndpointEvent(*event) for event in endpoint.events(0.2)]
            rows = [[int(e.kind), e.window, e.tag.hex(), e.nbytes, int(e.status), e.data.decode()] for e in events]
            print(json.dumps(rows), flush=True)
        return
    if path == "shm":
        peer = endpoint.connect_shm(*fds[2:6])
    else:
        peer = endpoint.connect_tcp()
        for fd in fds[2:]:
            peer.add_stream(fd)
    pages = np.arange(min(sizes) // 4096, dtype=np.uint64) * np.uint64(4096)
    lengths = np.full(len(pages), 4096, dtype=np.uint64)
    batch = 0
    while True:
        batch += 1
        assert peer.submit(
            batch, int(Verb.WRITE), 0, 1, EPOCH, NO_TAG, region, 0, pages, pages, lengths, time.monotonic() + 60
        ) == Status.OK  # fmt: skip
        done: list[Any] = []
        while not done:
            done = peer.poll(1.0)
        assert done[0][1] == Status.OK, done
        if batch == 1:
            print("going", flush=True)


if __name__ == "__main__":
    run(*sys.argv[1:3], *([int(n) for n in text.split(",")] for text in sys.argv[3:5]))  # type: ignore[arg-type]
