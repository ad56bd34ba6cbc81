"""Hears the KV events of a vLLM and writes each as a line of JSON: ``listener.py ENDPOINT``. Ends with its input."""

from __future__ import annotations

import json
import os
import sys
import threading

import msgspec
import zmq


def main() -> None:
    threading.Thread(target=_end_with_input, daemon=True).start()
    socket = zmq.Context().socket(zmq.SUB)
    socket.connect(sys.argv[1])
    socket.subscribe("")
    while True:
        _, _, payload = socket.recv_multipart()
        _, events, *_ = msgspec.msgpack.decode(payload)
        for event in events:
            print(json.dumps(event, default=bytes.hex), flush=True)


def _end_with_input() -> None:
    sys.stdin.read()
    os._exit(0)


if __name__ == "__main__":
    main()
