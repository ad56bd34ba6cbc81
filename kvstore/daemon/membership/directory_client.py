"""Opens the directory that ``--directory`` names: a router's embedded directory over gRPC, or Redis."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Protocol

from kvferry.common.redact import redact
from kvferry.control import Announce
from kvferry.errors import ConfigError, PeerUnavailableError
from kvferry.keys import BlockKey
from kvferry.kvstore.directory import Directory, InventoryDigest, InventoryReport, Replica
from kvferry.kvstore.directory.placements import Holder
from kvferry.node import NodeInfo
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.call_stream import CallStream
from kvferry.proto.codec.directory import LIST_CHANGED_NODES, Listing
from kvferry.types import NodeAddress

_CALL_SECONDS = 2.0
_WRONG_PORT_HINT = "Set directory (--directory) to the router's --directory-listen, not to its --port or the token's port."
# The keys are parts of gRPC's error messages.
_HINTS = {
    "Connection refused": (
        "If the router runs, give its --directory-listen an IP address: its own name may resolve to loopback there."
    ),
    "http1.x server": _WRONG_PORT_HINT,
    "missing selected ALPN": _WRONG_PORT_HINT,
    "WRONG_VERSION_NUMBER": (
        f"{_WRONG_PORT_HINT} If it is that address, the router has KVFERRY_INSECURE. Remove that and use its KVFERRY_TOKEN, "
        "or set it on both."
    ),
}


class ClosableDirectory(Directory, Protocol):
    async def close(self) -> None:
        """Close the client's connections to the directory."""


class GrpcDirectory:
    """A DirectoryService client for ``unix:PATH`` or ``HOST:PORT``. ``call_seconds`` is the timeout of each call.

    With ``keeps_stream``, prefixes are looked up on a long-lived stream, which is faster.
    """

    def __init__(self, target: str, call_seconds: float = _CALL_SECONDS, *, keeps_stream: bool = False) -> None:
        self._channel = rpc.connect(target)
        self._lookups = CallStream(self._channel, api.LOCATE_IN_TURN) if keeps_stream else None
        self._peer = f"directory at {target}"
        self._call_seconds = call_seconds
        self._listing = Listing()

    async def announce(self, node: NodeInfo, ttl_seconds: float) -> None:
        with _adding_hints():
            await rpc.call(self._channel, api.ANNOUNCE, Announce(node, ttl_seconds), self._call_seconds, self._peer)

    async def withdraw(self, address: NodeAddress) -> None:
        await rpc.call(self._channel, api.WITHDRAW, address, self._call_seconds, self._peer)

    async def nodes(self) -> tuple[NodeInfo, ...]:
        """Return the live nodes. They are transferred only if any has changed since the last call."""
        return (await self._fetch_listing()).nodes

    async def is_complete(self) -> bool:
        return not (await self._fetch_listing()).is_incomplete

    async def report(self, report: InventoryReport) -> InventoryDigest:
        return await rpc.call(self._channel, api.REPORT_INVENTORY, report, self._call_seconds, self._peer)

    async def locate(self, keys: Sequence[BlockKey]) -> tuple[Replica, ...]:
        if self._lookups and (found := await self._lookups.try_call(keys, self._call_seconds, self._peer)) is not None:
            return found
        return await rpc.call(self._channel, api.LOCATE, keys, self._call_seconds, self._peer)

    async def locate_each(self, keys: Sequence[BlockKey]) -> tuple[Holder, ...]:
        return await rpc.call(self._channel, api.LOCATE_EACH, tuple(keys), self._call_seconds, self._peer)

    async def close(self) -> None:
        await self._channel.close()

    async def _fetch_listing(self) -> Listing:
        known = self._listing
        with _adding_hints():
            listing = await rpc.call(self._channel, LIST_CHANGED_NODES, known.version, self._call_seconds, self._peer)
        if known.version and listing.version == known.version:
            return replace(listing, nodes=known.nodes)
        self._listing = listing
        return listing


@contextmanager
def _adding_hints() -> Iterator[None]:
    try:
        yield
    except PeerUnavailableError as error:
        for symptom, hint in _HINTS.items():
            if symptom in error.why:
                raise PeerUnavailableError(error.what, where=error.where, why=error.why, hint=hint) from error
        raise


def open_directory(target: str) -> ClosableDirectory:
    """Return a lazily connected client for unix:PATH, HOST:PORT or a Redis URL. Raises ConfigError for other targets."""
    if "://" not in target:
        if not target.startswith("unix:") and not target.rpartition(":")[2].isdecimal():
            raise ConfigError(
                f"--directory cannot be {redact(target)!r}", hint="Write unix:PATH, HOST:PORT or redis://HOST:PORT."
            )
        return GrpcDirectory(target, keeps_stream=True)
    try:
        # The redis package is optional, so import it only when needed.
        from kvferry.kvstore.redis_directory import RedisDirectory
    except ModuleNotFoundError as error:
        raise ConfigError(
            "a directory in Redis needs the redis package", why=str(error), hint="Install it: pip install 'kvferry[redis]'."
        ) from error
    return RedisDirectory(target)
