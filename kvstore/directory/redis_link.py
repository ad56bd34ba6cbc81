"""Connection to a Redis server, a Sentinel-managed primary or a Redis Cluster. Requires the ``kvferry[redis]`` extra.

Every operation is a short Lua script, and related scripts share one pipelined round trip. Scripts are sent in full with EVAL,
because a server that was flushed, restarted or promoted may have an empty script cache.

Managed services fail over behind one address, and leave the connections to the former primary open. So the link drops all its
connections if the server refuses work or is silent, and checks periodically that a new connection still reaches the same data.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import math
import re
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import redis.asyncio
from redis.asyncio.cluster import ClusterNode, RedisCluster
from redis.asyncio.retry import Retry
from redis.asyncio.sentinel import MasterNotFoundError, Sentinel
from redis.backoff import NoBackoff
from redis.exceptions import (
    BusyLoadingError,
    MasterDownError,
    MovedError,
    ReadOnlyError,
    RedisClusterException,
    RedisError,
    ResponseError,
)
from redis.exceptions import TimeoutError as RedisTimeoutError

from kvferry.common.redact import redact
from kvferry.common.text_files import parse_secret, read_file
from kvferry.errors import ConfigError, PeerUnavailableError, Where
from kvferry.kvstore.directory.redis_url import PASSWORD_HINT, RedisUrl, parse_redis_url

_CALL_SECONDS = 2.0
_MAX_CONNECTIONS = 4
_ADDRESS_CHECK_SECONDS = 15.0
# These errors mean that a Redis server cannot act as the primary. They are matched by text as well as by type, because redis-py
# has no exception type for some, and Redis 6 wraps errors that occur inside a script.
_REFUSAL_TYPES = (ReadOnlyError, MasterDownError, BusyLoadingError)
_REFUSAL_CODES = re.compile(r"\b(?:READONLY|MASTERDOWN|NOREPLICAS|MISCONF|BUSY|REDIRECT)\b")
# redis-py starts the error of a Cluster's pipeline with the failed command, which here is a script.
_QUOTED_COMMAND = re.compile(r"^Command # .* of pipeline caused error: ", re.DOTALL)
_URL_HINT = "Use redis://HOST:PORT/DB, redis+sentinel://HOST:PORT,HOST:PORT/NAME or redis+cluster://HOST:PORT,HOST:PORT."
# Connect without HELLO and CLIENT SETINFO, on which some proxies disconnect. redis-py has renamed the options for the latter.
_HAS_DRIVER_INFO = "driver_info" in inspect.signature(RedisCluster.__init__).parameters
_CLIENT_INFO_OPTIONS = ("driver_info",) if _HAS_DRIVER_INFO else ("lib_name", "lib_version")
_PLAIN_HANDSHAKE: dict[str, Any] = {"protocol": 2, **dict.fromkeys(_CLIENT_INFO_OPTIONS)}

Close = Callable[[], Awaitable[None]]


class RedisRefusedError(PeerUnavailableError):
    """Redis has responded to a command with an error."""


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
        is_cluster: Whether keys are sharded across several servers. This becomes true if a single address turns out to be a
            node of a Redis Cluster.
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
        except TypeError:  # Do not quote redis-py's message: it names the unknown parameter, which may be the end of a password.
            why = "redis-py does not support one of the query parameters with this scheme"
            hint = "Check the parameter names, and percent-encode ? and & in a password."
            raise ConfigError(f"{self.peer} cannot be used", why=why, hint=hint) from None
        except (ValueError, RedisError, RedisClusterException) as error:
            raise ConfigError(f"{self.peer} cannot be used", why=str(error), hint=_URL_HINT) from None
        # The redis-py client that each running call uses. When a reconnect replaces the client, the old one is closed only after
        # its last call has ended.
        self._in_flight: list[Any] = []
        self.is_cluster = parsed.mode == "cluster"
        self._connection_limit = asyncio.Semaphore(_MAX_CONNECTIONS)
        self._checked_at = time.monotonic()
        self._check: asyncio.Task[None] | None = None
        # The client that checks for a failover. It is reused, because loading its certificates is slow.
        self._checking_client: tuple[Any, Close] | None = None

    async def run(self, scripts: Sequence[Script]) -> list[Any]:
        """Run the scripts in one concurrent round trip per server and return their results. Raises PeerUnavailableError."""
        if not self.is_cluster and time.monotonic() - self._checked_at >= _ADDRESS_CHECK_SECONDS:
            self._checked_at = time.monotonic()
            if self._check is None or self._check.done():
                self._check = asyncio.create_task(self._check_address())
        return await self._run(scripts, may_retry=True)

    async def read_stream(
        self, key: str, after: bytes, count: int, *, waits: bool, max_wait_seconds: float = math.inf
    ) -> list[tuple[bytes, dict[bytes, bytes]]]:
        """Return up to ``count`` entries of a Redis stream after the ID ``after``. If ``waits`` is set, block briefly for one.

        This sends XREAD directly, because a Lua script cannot block. It raises PeerUnavailableError on failure, but does not look
        for a new primary: only calls that run scripts do that.
        """
        seconds = min(max_wait_seconds, self._call_seconds / 4)
        blocking = ("BLOCK", max(1, int(1000 * seconds))) if waits else ()
        try:
            async with self._use_client() as client, self._limit_call():
                options = {}
                if isinstance(client, RedisCluster):
                    _ = await client.initialize()
                    options["target_nodes"] = client.get_node_from_key(key)
                streams = await client.execute_command("XREAD", "COUNT", count, *blocking, "STREAMS", key, after, **options)
        except Exception as error:  # noqa: BLE001 - as in _run
            raise self._convert_error(error) from None
        if not streams:
            return []
        # With the RESP3 protocol, Redis returns the streams as a map instead of a list.
        return list(streams[key.encode()][0] if isinstance(streams, dict) else streams[0][1])

    async def _run(self, scripts: Sequence[Script], *, may_retry: bool) -> list[Any]:
        async with self._use_client() as client:
            try:
                return await self._run_once(client, scripts)
            except Exception as error:  # noqa: BLE001 - redis-py raises arbitrary types when several connections break at once.
                self._reload_files()
                if self._client is client and self._url.mode == "single" and isinstance(error, MovedError):
                    self._switch_to_cluster()
                is_refused = isinstance(error, _REFUSAL_TYPES) or _REFUSAL_CODES.search(str(error))
                is_silent = isinstance(error, TimeoutError | RedisTimeoutError)
                if may_retry and self._client is client and (is_refused or (is_silent and self._url.mode == "single")):
                    self._replace_client()
                if self._client is client or is_silent or not may_retry:
                    raise self._convert_error(error) from None
        return await self._run(scripts, may_retry=False)

    def _convert_error(self, error: Exception) -> PeerUnavailableError:
        # Cut the arguments from the message, because a server that lacks AUTH or HELLO echoes them, including the password.
        message = str(error).partition(", with args beginning with")[0]
        why = _QUOTED_COMMAND.sub("", message) or type(error).__name__
        if isinstance(error, ResponseError) and "unauthenticated" not in message:
            hint = "`kvferry doctor --directory URL` lists what this Redis refuses."
            return RedisRefusedError("the directory refused a command", where=Where(peer=self.peer), why=why, hint=hint)
        hint = f"The URL has no password. {PASSWORD_HINT}" if self._url.lacks_credentials else ""
        return PeerUnavailableError("the directory cannot be reached", where=Where(peer=self.peer), why=why, hint=hint)

    def _switch_to_cluster(self) -> None:
        """Treat the URL as ``redis+cluster://`` from now on, unless it has an option that a Cluster client lacks."""
        options = {name: value for name, value in self._url.options.items() if (name, value) != ("db", 0)}
        url = replace(self._url, mode="cluster", options=options)
        with contextlib.suppress(TypeError, RedisClusterException):
            self._client, self._close = _create_client(url, self._files, self._call_seconds)
            self._url = url
            self.is_cluster = True

    @contextlib.asynccontextmanager
    async def _use_client(self) -> AsyncIterator[Any]:
        client = self._client
        close = self._close
        self._in_flight.append(client)
        try:
            yield client
        finally:
            self._in_flight.remove(client)
            if client is not self._client and client not in self._in_flight:
                with contextlib.suppress(RedisError, OSError):
                    await close()

    def _replace_client(self) -> None:
        """Create a new Redis client, so that later calls resolve the address and connect again.

        Call this only while a call is using the old client, because the last such call is what closes it.
        """
        self._client, self._close = _create_client(self._url, self._files, self._call_seconds)
        self._checking_client = None

    async def _check_address(self) -> None:
        """Detect a Redis failover by writing a key on a new connection, and reconnect if the existing client cannot see the key.

        After a failover behind one address, new connections reach the new primary, whereas existing ones may still reach the
        former primary, which lacks the key. Errors alone would not reveal that, because the former primary may go on accepting
        writes.
        """
        keys = (f"{{kvferry}}:check:{secrets.token_hex(8)}",)
        # Ignore errors in this background check. The next real call reports a server that is down.
        with contextlib.suppress(Exception):
            if self._checking_client is None:
                self._checking_client = _create_client(self._url, _read_files(self._url), self._call_seconds)
            fresh, disconnect = self._checking_client
            try:
                await self._run_once(fresh, [Script("redis.call('SET', KEYS[1], '', 'EX', 60)", keys)])
            except RedisError:
                # Discard the Redis client that checks for failovers, because it may have failed on an outdated password or
                # certificate. The next check creates a new one.
                self._checking_client = None
                raise
            finally:
                await disconnect()
            async with self._use_client() as client:
                [is_same] = await self._run([Script("return redis.call('DEL', KEYS[1])", keys)], may_retry=True)
                if not is_same and self._client is client:
                    self._replace_client()

    def _reload_files(self) -> None:
        """Replace the client if a password or certificate file has changed, because redis-py caches their content.

        This runs only after a call has failed, and not as soon as a file changes. Established connections keep working with the
        old secret, whereas reconnecting early could fail because the server does not have the new one yet.
        """
        # Reading fails while the secret files are being replaced. The next failed call tries again.
        with contextlib.suppress(ValueError):
            if (files := _read_files(self._url)) != self._files:
                self._client, self._close = _create_client(self._url, files, self._call_seconds)
                self._files = files

    async def _run_once(self, client: Any, scripts: Sequence[Script]) -> list[Any]:
        async with self._limit_call():
            pipeline = client.pipeline(transaction=False)
            for script in scripts:
                pipeline.execute_command("EVAL", script.text, len(script.keys), *script.keys, *script.arguments)
            # redis-py 6.2 loses the server's message when it raises. A Cluster's pipeline must raise, in order to retry.
            results: list[Any] = await pipeline.execute(raise_on_error=isinstance(client, RedisCluster))
        for result in results:
            if isinstance(result, Exception):
                raise result
        return results

    @contextlib.asynccontextmanager
    async def _limit_call(self) -> AsyncIterator[None]:
        task = asyncio.current_task()
        num_cancellations = task.cancelling() if task is not None else 0
        try:
            async with asyncio.timeout(self._call_seconds), self._connection_limit:
                yield
        finally:
            # Raise the task's cancellation again, because redis-py swallows one that arrives while it checks whether a connection
            # is alive.
            if task is not None and task.cancelling() > num_cancellations:
                raise asyncio.CancelledError

    async def close(self) -> None:
        """Close all connections."""
        if self._check is not None:
            self._check.cancel()
            await asyncio.gather(self._check, return_exceptions=True)
        await self._close()


def _read_files(url: RedisUrl) -> dict[str, str | bytes]:
    """Return the content of the files that a URL names, with passwords decoded. Raises ValueError."""
    files: dict[str, str | bytes] = {}
    for name, path in url.files.items():
        try:
            files[name] = parse_secret(read_file(path)) if name.endswith("password_file") else read_file(path)
        except ValueError as error:
            # Only an unreadable password file is an error here. A certificate may be issued after start-up, and until then each
            # connection attempt reports that it is missing.
            if name.endswith("password_file"):
                raise ValueError(f"cannot read {name}: {error}") from None
    return files


def _create_client(url: RedisUrl, files: dict[str, str | bytes], call_seconds: float) -> tuple[Any, Close]:
    """Return a redis-py client and the function that closes it. Raises TypeError for an unsupported option."""
    # One immediate retry replaces a connection that a restarted server has closed. Further retries are up to the caller.
    options = {**_make_timeouts(call_seconds), "retry": Retry(NoBackoff(), 1), "max_connections": _MAX_CONNECTIONS, **url.options}
    options = _PLAIN_HANDSHAKE | options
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
    pool.connection_class(**pool.connection_kwargs)  # This call only validates the URL's options, and does not connect.
    client = redis.asyncio.Redis.from_pool(pool)
    return client, client.aclose


def _create_cluster_client(url: RedisUrl, options: dict[str, Any]) -> tuple[Any, Close]:
    # Give each socket operation a third of the call's timeout. redis-py refreshes the Cluster's slot map only after two attempts
    # have timed out, and both attempts and the refresh must fit into one call.
    options = {"ssl": url.tls, **options, **_make_timeouts(options["socket_timeout"] / 3)}
    nodes = [ClusterNode(host, port) for host, port in url.hosts]
    # Keep the configured host names, so that the cluster is found again after all of its addresses have changed.
    cluster = RedisCluster(startup_nodes=nodes, dynamic_startup_nodes=False, **options)
    cluster.commands_parser = _NoCommands()  # type: ignore[assignment]

    async def close() -> None:
        await cluster.aclose()
        # Close the nodes' connections explicitly, because redis-py's aclose() does nothing after it failed to fetch the slot map.
        for nodes in ("nodes_cache", "startup_nodes"):
            await cluster.nodes_manager.aclose(nodes)

    return cluster, close


def _create_sentinel_client(url: RedisUrl, options: dict[str, Any]) -> tuple[Any, Close]:
    options = {"ssl": url.tls, **options}
    # Divide the timeout among the Sentinels, so that a call finishes in time even if only the last one responds. Sentinels share
    # the primary's TLS options, but have their own credentials.
    discovery = {**_make_timeouts(options["socket_timeout"] / (len(url.hosts) + 1)), "retry": Retry(NoBackoff(), 0)}
    discovery |= {name: value for name, value in options.items() if name.startswith("ssl")}
    discovery |= {name: options.pop(f"sentinel_{name}", None) for name in ("username", "password")}
    sentinel = _Sentinel(url.hosts, sentinel_kwargs=discovery, **options)
    primary = sentinel.master_for(url.path)
    pool = primary.connection_pool
    pool.connection_class(**pool.connection_kwargs)  # This call only validates the URL's options, and does not connect.

    async def close() -> None:
        for client in (primary, *sentinel.sentinels):
            await client.aclose()

    return primary, close


def _make_timeouts(seconds: float) -> dict[str, Any]:
    return {"socket_timeout": seconds, "socket_connect_timeout": seconds}


class _Sentinel(Sentinel):
    """A Sentinel client whose error says why it found no primary.

    The message of redis-py omits the cause, and lists the connection options, which include secrets.
    """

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
    """A no-op replacement for redis-py's command parser, whose initialization fails if the first Cluster node is down.

    The parser finds a command's keys, so that redis-py can route it to the right node. EVAL lists its keys explicitly, so scripts
    are routed without the parser.
    """

    def __init__(self) -> None:
        # redis-py 8.2 reads these two whenever it refreshes the slot map.
        self.commands: dict[str, object] = {}
        self.node: object = None

    async def initialize(self, node: object = None) -> None:
        pass
