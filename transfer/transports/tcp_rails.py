"""Moves TCP streams between source addresses, to keep them off a faulty NIC.

To move a stream, this module shuts its socket down. The link treats that like any connection failure: it resends the lost data
and reconnects, now from the new address.

The sockets belong to the C++ data plane. This module looks up their descriptors by inode in /proc/self/fd, because holding its
own duplicates would keep a connection open after the data plane has closed it.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import socket
import threading
import weakref
from collections import Counter
from collections.abc import Collection, Sequence

from kvferry.common.protocol.links import AvoidedRail

_POOL_SUFFIX = re.compile(r"\.(rank|store|weights)\d+$")
_MAX_STREAMS = 256


class LinkSources:
    """Assigns a local IP address to each TCP connection to one peer. They must connect one at a time. Thread-safe."""

    def __init__(self, sources: Sequence[str]) -> None:
        self._lock = threading.Lock()
        self._sources = sources
        # The local IP address of each connection, keyed by "socket:[inode]" as /proc/self/fd shows it.
        self._streams: dict[str, str] = {}
        self._destinations: list[str] = []
        # True while a TCP connection is being opened. It is cleared early if the local addresses to use change meanwhile, so that
        # add() knows to recheck the new connection's address.
        self._is_connecting = False

    def choose(self, stream: int) -> str:
        with self._lock:
            self._is_connecting = True
            return self._destinations.pop() if self._destinations else self._sources[stream % len(self._sources)]

    def add(self, sock: socket.socket, source: str) -> None:
        with self._lock:
            name = f"socket:[{os.fstat(sock.fileno()).st_ino}]"
            was_overtaken = not self._is_connecting
            self._is_connecting = False
            # If the link's source addresses changed while this socket was connecting, keep it only if its address still needs a
            # connection. Otherwise shut it down, so that it reconnects from the right one.
            if was_overtaken and self._destinations:
                if source not in self._destinations:
                    _shut_down(sock.fileno(), name)
                    return
                self._destinations.remove(source)
            self._streams[name] = source
            if len(self._streams) > _MAX_STREAMS:
                self._forget_closed(_list_descriptors())

    def move_to(self, sources: Sequence[str], descriptors: dict[str, int]) -> None:
        """Spread the link's TCP connections evenly over the local addresses ``sources``, reconnecting as few as possible."""
        with self._lock:
            if sources == self._sources:
                return
            # ``descriptors`` is the caller's snapshot of this process's sockets. Refresh it if it lacks one of this link's TCP
            # connections, which may have opened since.
            if not self._streams.keys() <= descriptors.keys():
                descriptors = _list_descriptors()
            self._forget_closed(descriptors)
            # Count the TCP connections to spread over the new source addresses: those that are open, being opened, or still
            # waiting to reconnect after an earlier change of addresses.
            num_streams = len(self._streams) + self._is_connecting + len(self._destinations)
            self._is_connecting = False
            vacant = Counter(sources[index % len(sources)] for index in range(num_streams))
            for name, source in list(self._streams.items()):
                vacant[source] -= 1
                if vacant[source] < 0:
                    # This source address has too many connections, so shut this one down, and it will reconnect from another.
                    # Stop tracking it right away, or it would be counted along with its replacement until its descriptor closes.
                    del self._streams[name]
                    while name in descriptors and not _shut_down(descriptors[name], name):
                        # The shutdown failed because the descriptor no longer refers to this socket. That happens when a new
                        # connection is passed to the C++ data plane, which keeps a duplicate while Python closes the original.
                        # Read /proc/self/fd again to find the duplicate.
                        descriptors = _list_descriptors()
            self._sources = sources
            self._destinations = list(vacant.elements())

    def _forget_closed(self, descriptors: dict[str, int]) -> None:
        self._streams = {name: source for name, source in self._streams.items() if name in descriptors}


class TcpRails:
    """Manages the local IP addresses from which all of a sidecar's outgoing TCP links connect. Thread-safe."""

    def __init__(self, sources: Sequence[str]) -> None:
        self.sources = tuple(sources) or ("",)
        self._lock = threading.Lock()
        self._avoided: frozenset[AvoidedRail] = frozenset()
        self._links: weakref.WeakKeyDictionary[LinkSources, str] = weakref.WeakKeyDictionary()

    def open_link(self, node: str) -> LinkSources:
        with self._lock:
            peer = _POOL_SUFFIX.sub("", node)
            self._links[link := LinkSources(self._list_allowed(peer))] = peer
            return link

    def avoid(self, rails: Collection[AvoidedRail]) -> None:
        """Set the source addresses that streams should avoid. They are still used for a peer that no other address reaches."""
        with self._lock:
            if (avoided := frozenset(each for each in rails if each.rail in self.sources)) != self._avoided:
                descriptors = _list_descriptors()
                self._avoided = avoided
                for link, peer in list(self._links.items()):
                    link.move_to(self._list_allowed(peer), descriptors)

    def _list_allowed(self, peer: str) -> tuple[str, ...]:
        avoided = {each.rail for each in self._avoided if each.peer in ("", peer)}
        return tuple(source for source in self.sources if source not in avoided) or self.sources


def _list_descriptors() -> dict[str, int]:
    found = {}
    with contextlib.suppress(OSError), os.scandir("/proc/self/fd") as entries:
        for entry in entries:
            with contextlib.suppress(OSError):
                found[os.readlink(entry)] = int(entry.name)  # noqa: PTH115 - the target is not a path
    return found


def _shut_down(fd: int, name: str) -> bool:
    """Shut down the TCP socket ``fd``, or return False if that descriptor has since been closed or reused.

    ``name`` identifies the expected socket as ``socket:[inode]``, the form that /proc/self/fd shows.
    """
    with contextlib.ExitStack() as stack:
        try:
            stack.callback(os.close, duplicate := os.dup(fd))
        except OSError as error:
            return error.errno != errno.EBADF
        if f"socket:[{os.fstat(duplicate).st_ino}]" != name:
            return False
        with contextlib.suppress(OSError):
            sock = socket.socket(fileno=duplicate)
            stack.callback(sock.detach)
            sock.shutdown(socket.SHUT_RDWR)
    return True
