"""Connection to a Redis server, a Sentinel-managed primary or a Redis Cluster. Requires the ``kvferry[redis]`` extra.

Every operation is a short Lua script, and related scripts share one pipelined round trip. Scripts are sent in full with EVAL,
because a server that was flushed, restarted or promoted may have an empty script cache.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

import redis.asyncio
from redis.asyncio.cluster import ClusterNode, RedisCluster
from redis.asyncio.retry import Retry
from redis.asyncio.sentinel import MasterNotFoundError, Sentinel
from redis.backoff import NoBackoff
from redis.exceptions import RedisClusterException, RedisError

from kvferry.common.redact import redact
from kvferry.common.text_files import parse_secret, read_file
from kvferry.errors import ConfigError, PeerUnavailableError, Where
from kvferry.kvstore.directory.redis_url import RedisUrl, parse_redis_url

__all__ = ["RedisLink", "Script"]

_CALL_SECONDS = 2.0
_MAX_CONNECTIONS = 4
_URL_HINT = "Use redis://HOST:PORT/DB, redis+sentinel://HOST:PORT,HOST:PORT/NAME or redis+cluster://HOST:PORT,HOST:PORT."

Close = Callable[[], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Script:
    """A Lua script with its keys and arguments. On Redis Cluster, all ``keys`` must hash to the same slot."""

    text: str
    keys: Sequence[str | bytes]
    arguments: Sequence[str | bytes | int] = ()


class RedisLink:
    """Runs scripts on Redis, connecting on first use and reconnecting as needed.

    Attributes:
        peer: The server's address without credentials, for logs and errors.
        is_cluster: Whether keys are sharded across several servers.
    """

    def __init__(self, url: str) -> None:
        """Create the client without connecting.

        Args:
            url: A redis, rediss or unix URL. With ``+sentinel`` or ``+cluster`` after the scheme, it takes a list of hosts.
                Query parameters are passed to redis-py; ``socket_timeout`` also limits each whole call, in seconds.
                ``password_file``, ``sentinel_username``, ``sentinel_password`` and ``sentinel_password_file`` are accepted too.

        Raises:
            ConfigError: The URL is invalid.
        """
        self.peer = "Redis at " + redact(url.strip()).replace("***@", "").removesuffix("?***")
        try:
            self._url = parsed = parse_redis_url(url)
            self._files = _read_files(parsed)
            self._call_seconds: float = parsed.options.get("socket_timeout", _CALL_SECONDS)
            self._client, self._close = _create_client(parsed, self._files, self._call_seconds)
        except TypeError:  # The message names the parameter, which may be the tail of a password.
            why = "redis-py does not support one of the query parameters with this scheme"
            hint = "Check the parameter names, and percent-encode ? and & in a password."
            raise ConfigError(f"{self.peer} cannot be used", why=why, hint=hint) from None
        except (ValueError, RedisError, RedisClusterException) as error:
            raise ConfigError(f"{self.peer} cannot be used", why=str(error), hint=_URL_HINT) from None
        self._in_flight: list[Any] = []  # The client of each running call. The last call on a replaced client closes it.
        self.is_cluster = parsed.mode == "cluster"
        self._connection_limit = asyncio.Semaphore(_MAX_CONNECTIONS)

    async def run(self, scripts: Sequence[Script]) -> list[Any]:
        """Run the scripts in one concurrent round trip per server and return their results. Raises PeerUnavailableError."""
        client, close = self._client, self._close
        self._in_flight.append(client)
        try:
            return await self._run_once(client, scripts)
        except PeerUnavailableError:
            self._reload_files()
            if self._client is client:
                raise
        finally:
            self._in_flight.remove(client)
            if client is not self._client and client not in self._in_flight:
                with contextlib.suppress(RedisError, OSError):
                    await close()
        return await self.run(scripts)

    def _reload_files(self) -> None:
        """Replace the client if a password or certificate file has changed, because redis-py caches their content.

        Only a failed call triggers this. Established connections stay valid, and the server may not have the new secret yet.
        """
        with contextlib.suppress(ValueError):  # The files are being replaced. The next failed call tries again.
            if (files := _read_files(self._url)) != self._files:
                self._client, self._close = _create_client(self._url, files, self._call_seconds)
                self._files = files

    async def _run_once(self, client: Any, scripts: Sequence[Script]) -> list[Any]:
        task = asyncio.current_task()
        num_cancellations = task.cancelling() if task is not None else 0
        try:
            async with asyncio.timeout(self._call_seconds), self._connection_limit:
                pipeline = client.pipeline(transaction=False)
                for script in scripts:
                    pipeline.execute_command("EVAL", script.text, len(script.keys), *script.keys, *script.arguments)
                results: list[Any] = await pipeline.execute()
        except Exception as error:  # noqa: BLE001 - redis-py raises arbitrary types when several connections break at once.
            # A server that lacks AUTH or HELLO echoes their arguments, including the password.
            why = str(error).partition(", with args beginning with")[0] or type(error).__name__
            raise PeerUnavailableError("the directory cannot be reached", where=Where(peer=self.peer), why=why) from None
        finally:
            # redis-py swallows a cancellation that arrives while it checks whether a connection is alive.
            if task is not None and task.cancelling() > num_cancellations:
                raise asyncio.CancelledError
        return results

    async def close(self) -> None:
        """Close all connections."""
        await self._close()


def _read_files(url: RedisUrl) -> dict[str, str | bytes]:
    """Return the content of the files that a URL names, with passwords decoded. Raises ValueError."""
    files: dict[str, str | bytes] = {}
    for name, path in url.files.items():
        try:
            files[name] = parse_secret(read_file(path)) if name.endswith("password_file") else read_file(path)
        except ValueError as error:
            # A certificate may be issued after start-up. Until then, connecting fails with the cause.
            if name.endswith("password_file"):
                raise ValueError(f"cannot read {name}: {error}") from None
    return files


def _create_client(url: RedisUrl, files: dict[str, str | bytes], call_seconds: float) -> tuple[Any, Close]:
    """Return a redis-py client and the function that closes it. Raises TypeError for an unsupported option."""
    # One immediate retry replaces a connection that a restarted server has closed. Further retries are up to the caller.
    options = {**_make_timeouts(call_seconds), "retry": Retry(NoBackoff(), 1), "max_connections": _MAX_CONNECTIONS, **url.options}
    for name in ("password", "sentinel_password"):
        if options.pop(f"{name}_file", None):
            options[name] = files[f"{name}_file"]
    if url.mode == "cluster":
        return _create_cluster_client(url, options)
    if url.mode == "sentinel":
        return _create_sentinel_client(url, options)
    if url.mode == "unix":
        options |= {"connection_class": redis.asyncio.UnixDomainSocketConnection, "path": url.path}
    else:
        connection_class = redis.asyncio.SSLConnection if url.tls else redis.asyncio.Connection
        options |= {"connection_class": connection_class, "host": url.hosts[0][0], "port": url.hosts[0][1]}
    pool = redis.asyncio.ConnectionPool(**options)
    pool.connection_class(**pool.connection_kwargs)  # Validates the options without connecting.
    client = redis.asyncio.Redis.from_pool(pool)
    return client, client.aclose


def _create_cluster_client(url: RedisUrl, options: dict[str, Any]) -> tuple[Any, Close]:
    # redis-py refreshes the slot map only after two attempts have timed out, and all three steps must fit into one call.
    options = {"ssl": url.tls, **options, **_make_timeouts(options["socket_timeout"] / 3)}
    nodes = [ClusterNode(host, port) for host, port in url.hosts]
    # Keep the configured host names, so that the cluster is found again after all of its addresses have changed.
    cluster = RedisCluster(startup_nodes=nodes, dynamic_startup_nodes=False, **options)
    cluster.commands_parser = _NoCommands()  # type: ignore[assignment]

    async def close() -> None:
        await cluster.aclose()
        for nodes in ("nodes_cache", "startup_nodes"):  # aclose() does nothing after a failure to fetch the slot map.
            await cluster.nodes_manager.aclose(nodes)

    return cluster, close


def _create_sentinel_client(url: RedisUrl, options: dict[str, Any]) -> tuple[Any, Close]:
    options = {"ssl": url.tls, **options}
    # A call must finish in time even if only the last Sentinel responds. Sentinels have their own credentials.
    discovery = {**_make_timeouts(options["socket_timeout"] / (len(url.hosts) + 1)), "retry": Retry(NoBackoff(), 0)}
    discovery |= {name: value for name, value in options.items() if name.startswith("ssl")}
    discovery |= {name: options.pop(f"sentinel_{name}", None) for name in ("username", "password")}
    sentinel = _Sentinel(url.hosts, sentinel_kwargs=discovery, **options)  # type: ignore[no-untyped-call]
    primary = sentinel.master_for(url.path)
    pool = primary.connection_pool
    pool.connection_class(**pool.connection_kwargs)  # Validates the options without connecting.

    async def close() -> None:
        for client in (primary, *sentinel.sentinels):
            await client.aclose()

    return primary, close


def _make_timeouts(seconds: float) -> dict[str, Any]:
    return {"socket_timeout": seconds, "socket_connect_timeout": seconds}


class _Sentinel(Sentinel):
    """Reports why discovery failed. redis-py's message omits the cause and lists the connection options, which are secret."""

    async def discover_master(self, service_name: str) -> Any:
        try:
            return await super().discover_master(service_name)
        except MasterNotFoundError:
            why = f"no Sentinel reports a healthy primary named {service_name!r}"
        try:
            await self.sentinels[0].ping()
        except RedisError as error:
            why += f"; the first Sentinel failed: {error}"
        raise MasterNotFoundError(why)


class _NoCommands:
    """Replaces redis-py's command parser, which fails when the first node is down. EVAL lists its keys, so none is needed."""

    async def initialize(self, node: object = None) -> None:
        pass
