"""Views the caller's raw pointers as arrays, after checking that they address host memory."""

from __future__ import annotations

import ctypes
import threading
from bisect import bisect_right
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np

from kvferry.errors import InvalidRequestError
from kvferry.workers.device.pages import Bytes

_Span = tuple[int, int]  # A span has its first address, and the address after its last.


class HostBuffers:
    """The registered buffers. Other host memory works too, but is checked on every call. Thread-safe.

    Methods raise InvalidRequestError, which includes a pointer to device memory: copying from it would crash the process.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # The buffers by address, in ascending order. The dict is replaced instead of changed, so that readers need no lock.
        self._buffers: dict[int, Bytes] = {}

    def register(self, address: int, nbytes: int) -> None:
        if nbytes <= 0:
            raise InvalidRequestError("a buffer must not be empty")
        _require_host(_list_writable_spans(), address, nbytes)
        with self._lock:
            if any(start < address + nbytes and address < start + len(buffer) for start, buffer in self._buffers.items()):
                raise InvalidRequestError("the buffer overlaps one that is registered")
            buffers = self._buffers | {int(address): _view(address, nbytes)}
            self._buffers = dict(sorted(buffers.items()))

    def unregister(self, address: int) -> None:
        with self._lock:
            if address not in self._buffers:
                raise InvalidRequestError("no buffer is registered at that address")
            self._buffers = {start: buffer for start, buffer in self._buffers.items() if start != address}

    def view(self, addresses: Sequence[Sequence[int]], sizes: Sequence[Sequence[int]]) -> list[list[Bytes]]:
        """Return the buffers of each value, without the empty ones."""
        if list(map(len, addresses)) != list(map(len, sizes)):
            raise InvalidRequestError("each pointer needs one size")
        view = self._make_viewer()
        values = []
        for pointers, lengths in zip(addresses, sizes, strict=True):
            parts = list(map(view, pointers, lengths))
            values.append(list(filter(len, parts)) if 0 in lengths else parts)
        return values

    def view_each(self, addresses: Sequence[int], sizes: Sequence[int]) -> list[Bytes]:
        """Return the buffer at each address."""
        if len(addresses) != len(sizes):
            raise InvalidRequestError("each pointer needs one size")
        return list(map(self._make_viewer(), addresses, sizes))

    def view_one(self, address: int, nbytes: int) -> Bytes:
        return self._make_viewer()(address, nbytes)

    def _make_viewer(self) -> Callable[[int, int], Bytes]:
        """Return a function that views an address and a size. It reads the process's memory map at most once."""
        buffers = self._buffers
        starts = list(buffers)
        writable: list[_Span] = []

        def view(address: int, nbytes: int) -> Bytes:
            if index := bisect_right(starts, address):
                start = starts[index - 1]
                offset = int(address) - start
                registered = buffers[start][offset : offset + int(nbytes)]
                if len(registered) == nbytes:
                    return registered
            if not nbytes:
                return np.empty(0, np.uint8)
            if not writable:
                writable.extend(_list_writable_spans())
            _require_host(writable, address, nbytes)
            return _view(address, nbytes)

        return view


def _view(address: int, nbytes: int) -> Bytes:
    return np.frombuffer(memoryview((ctypes.c_ubyte * nbytes).from_address(int(address))), np.uint8)


def _covers(spans: Sequence[_Span], address: int, nbytes: int) -> bool:
    index = bisect_right(spans, address, key=lambda span: span[0])
    return index > 0 and 0 < nbytes <= spans[index - 1][1] - address


def _require_host(writable: Sequence[_Span], address: int, nbytes: int) -> None:
    if not _covers(writable, address, nbytes):
        hint = "kvferry's Mooncake API cannot copy device memory. Use kvferry's connector or its LMCache adapter."
        raise InvalidRequestError("a buffer is not in writable host memory", hint=hint)


def _list_writable_spans() -> list[_Span]:
    """Return the address ranges that this process can read and write, with adjacent ones merged."""
    spans: list[_Span] = []
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        bounds, permissions, _ = line.split(maxsplit=2)
        if permissions.startswith(b"rw"):
            start, end = (int(bound, 16) for bound in bounds.split(b"-"))
            spans.append((spans.pop()[0] if spans and spans[-1][1] >= start else start, end))
    return spans
