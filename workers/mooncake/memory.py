"""Views the caller's raw pointers as arrays, after checking that they address host memory."""

from __future__ import annotations

import ctypes
import threading
from bisect import bisect_right
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from kvferry.errors import InvalidRequestError
from kvferry.workers.device.pages import Bytes

__all__ = ["HostBuffers"]

_Span = tuple[int, int]  # A span has its first address, and the address after its last.


class HostBuffers:
    """The registered buffers. Other host memory works too, but is checked on every call. Thread-safe.

    Methods raise InvalidRequestError, which includes a pointer to device memory: copying from it would crash the process.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._spans: list[_Span] = []  # The sorted list of buffers is replaced instead of changed, so that readers need no lock.

    def register(self, address: int, nbytes: int) -> None:
        if nbytes <= 0:
            raise InvalidRequestError("a buffer must not be empty")
        _require_host(_list_writable_spans(), address, nbytes)
        with self._lock:
            if any(start < address + nbytes and address < end for start, end in self._spans):
                raise InvalidRequestError("the buffer overlaps one that is registered")
            self._spans = sorted([*self._spans, (address, address + nbytes)])

    def unregister(self, address: int) -> None:
        with self._lock:
            if len(others := [span for span in self._spans if span[0] != address]) == len(self._spans):
                raise InvalidRequestError("no buffer is registered at that address")
            self._spans = others

    def view(self, addresses: Sequence[Sequence[int]], sizes: Sequence[Sequence[int]]) -> list[list[Bytes]]:
        """Return the buffers of each value, without the empty ones."""
        if list(map(len, addresses)) != list(map(len, sizes)):
            raise InvalidRequestError("each pointer needs one size")
        values = [[pair for pair in zip(*each, strict=True) if pair[1]] for each in zip(addresses, sizes, strict=True)]
        if unregistered := [pair for value in values for pair in value if not _covers(self._spans, *pair)]:
            writable = _list_writable_spans()
            for address, nbytes in unregistered:
                _require_host(writable, address, nbytes)
        return [[_view(*pair) for pair in value] for value in values]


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
