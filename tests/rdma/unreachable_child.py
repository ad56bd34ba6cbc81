"""Connects a queue pair to an unused address on this host's cable. Prints the error, and how often another thread ran."""

import json
import sys
import threading
import time
from dataclasses import replace
from ipaddress import IPv6Address, ip_address

from kvferry.errors import ConfigError
from kvferry.transfer.verbs.connection import Adapter, sending_queue
from kvferry.transfer.verbs.device import discover
from kvferry.transfer.verbs.gid import choose_gid


def main():
    unused = ip_address(sys.argv[1])
    ticks = []
    (port,) = discover()
    gid = choose_gid(port, unused)
    queue = sending_queue(Adapter(port))
    peer = replace(queue.address(gid), gid=IPv6Address(f"::ffff:{unused}").packed.hex(":", 2))

    def tick():
        while True:
            ticks.append(time.sleep(0.001))

    threading.Thread(target=tick, daemon=True).start()
    before = len(ticks)
    try:
        queue.connect(peer, gid)
    except ConfigError as error:
        print(json.dumps([str(error), len(ticks) - before]))


if __name__ == "__main__":
    main()
