"""Saturating TCP traffic that kvferry knows nothing about, like a collective's: ``bulk.py send|receive ADDRESS``."""

import contextlib
import socket
import socketserver
import sys
import time

PORT = 7900


class _Sink(socketserver.BaseRequestHandler):
    def handle(self):
        with contextlib.suppress(OSError):
            while self.request.recv(1 << 16, socket.MSG_WAITALL):
                pass


def _send(address):
    while True:
        with contextlib.suppress(OSError), socket.create_connection((address, PORT)) as sock:
            while True:
                sock.sendall(bytes(1 << 16))
        time.sleep(0.1)


if __name__ == "__main__":
    if sys.argv[1] == "send":
        _send(sys.argv[2])
    socketserver.ThreadingTCPServer((sys.argv[2], PORT), _Sink).serve_forever()
