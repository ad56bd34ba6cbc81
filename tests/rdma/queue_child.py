"""One end of a queue pair, in a process of its own: ``python -m tests.rdma.queue_child PEER``, where PEER is an IP address.

Lines of JSON. It tells its queue's address, is told the peer's, tells where its second page lies, is told the peer's. Then each
line asks for one thing: "write" its first page there and tell how that ended, or "show" the second page.
"""

from __future__ import annotations

import dataclasses
import json
import mmap
import os
import sys
import time
from ipaddress import ip_address
from typing import Any

import numpy as np

from kvferry.errors import KvferryError
from kvferry.transfer.verbs.address import QueueAddress
from kvferry.transfer.verbs.connection import Adapter, Queue
from kvferry.transfer.verbs.device import discover
from kvferry.transfer.verbs.gid import ports_toward
from tests.rdma.posting import Window, move

PAGE = mmap.PAGESIZE


def tell(value: Any) -> None:
    print(json.dumps(value), flush=True)


def told() -> Any:
    return json.loads(sys.stdin.readline())


def main(peer: str) -> None:
    port, gid = ports_toward(discover(), ip_address(peer), None)[0]
    adapter = Adapter(port)
    queue = Queue(adapter, 16, 16)
    pages = np.zeros((2, PAGE), np.uint8)
    pages[0] = os.getpid() % 251 + 1
    memory = adapter.register(pages.ctypes.data, pages.nbytes, readable=False)
    tell(dataclasses.asdict(queue.address(gid)))
    try:
        queue.connect(QueueAddress(**told()), gid)
    except KvferryError as error:
        tell({"reason": error.reason.value, "text": str(error)})
        return
    window = Window(queue, memory, pages[1].ctypes.data, PAGE)
    tell([pages[1].ctypes.data, window.key])
    remote, key = told()
    for line in sys.stdin:
        if json.loads(line) == "write":
            started = time.monotonic()
            end = move(queue, "RDMA_WRITE", pages[0].ctypes.data, PAGE, memory, remote, key)
            tell([end.name, time.monotonic() - started])
        else:
            tell(sorted({int(byte) for byte in pages[1]}))


if __name__ == "__main__":
    main(sys.argv[1])
