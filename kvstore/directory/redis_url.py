"""Parses the URL of a Redis server, Sentinel group or Cluster. Requires the ``kvferry[redis]`` extra.

``urlsplit`` is unsuitable: it cuts a password at ``/``, ``#`` or ``?``, and its errors then quote the fragment. The errors of
this module quote no part of the URL.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from redis.asyncio.connection import parse_url

from kvferry.common.options import is_insecure
from kvferry.common.redact import redact
from kvferry.errors import ConfigError

# A whole URL as an example would be redacted.
PASSWORD_HINT = "Give Redis a password, and add password_file=PATH to the URL's query, or :PASSWORD@ before its host."  # noqa: S105

_SCHEME = re.compile(r"unix|(?:redis|valkey)(?P<tls>s)?(?:\+(?P<mode>sentinel|cluster))?")
_HOST = re.compile(r"\s*(\[[\w:.%]+\]|[\w.-]*)(?::(\d{0,5}))?\s*")
_FILE_OPTIONS = ("password_file", "sentinel_password_file", "ssl_ca_certs", "ssl_certfile", "ssl_keyfile")
_DEFAULT_PORT = 6379
_DEFAULT_SENTINEL_PORT = 26379


@dataclass(frozen=True, slots=True)
class RedisUrl:
    """A parsed Redis URL.

    Attributes:
        mode: "single", "unix", "sentinel" or "cluster".
        tls: Whether connections use TLS.
        hosts: The server, the Sentinels, or the Cluster's startup nodes. Empty for a unix socket.
        path: The socket path, or the name under which the Sentinels monitor the primary.
        options: Keyword arguments for redis-py: credentials, database number and query parameters.
    """

    mode: str
    tls: bool
    hosts: list[tuple[str, int]]
    path: str
    options: dict[str, Any] = field(repr=False)

    @property
    def lacks_credentials(self) -> bool:
        """Whether the URL names a TCP port without a password or a certificate, and ``KVFERRY_INSECURE`` does not allow that."""
        has_credentials = any(self.options.get(name) for name in ("password", "password_file", "ssl_certfile"))
        return bool(self.hosts) and not has_credentials and not is_insecure()

    @property
    def files(self) -> dict[str, Path]:
        """The password and certificate files that the URL names, by query parameter."""
        return {name: Path(self.options[name]) for name in _FILE_OPTIONS if name in self.options}


def parse_redis_url(url: str) -> RedisUrl:
    """Parse a URL whose password may be literal or percent-encoded. Raises ValueError with the cause."""
    name, _, rest = url.strip().partition("://")
    if (scheme := _SCHEME.fullmatch(name.lower())) is None:
        raise ValueError("the scheme must be redis, rediss, redis+sentinel, redis+cluster or unix")
    mode = "unix" if scheme[0] == "unix" else scheme["mode"] or "single"
    credentials, location, query = _split(rest)
    options = _parse_query(query)
    username, _, password = credentials.partition(":")
    options |= {key: unquote(value) for key, value in (("username", username), ("password", password)) if value}
    for key in ("password", "sentinel_password"):
        if key in options and f"{key}_file" in options:
            raise ValueError(f"both a {key} and a {key}_file are given")
    servers, _, path = location.partition("/")
    if mode == "unix":
        if not path or servers not in ("", "localhost"):
            raise ValueError("the socket path must be absolute, as in unix:///run/redis.sock")
        return RedisUrl(mode, False, [], unquote(f"/{path}"), options)
    hosts = [_parse_host(each, mode) for each in servers.split(",")]
    if mode == "single" and len(hosts) > 1:
        raise ValueError("a list of hosts requires the scheme redis+sentinel or redis+cluster")
    primary = ""
    database = path.strip("/")
    if mode == "sentinel":
        primary, _, database = database.partition("/")
        if not primary:
            raise ValueError("the path must name the primary that the Sentinels monitor")
    if database and not database.isdecimal():
        raise ValueError("the database in the path must be a number")
    options.setdefault("db", int(database or 0))
    if mode == "cluster" and options.pop("db"):
        raise ValueError("Redis Cluster has only database 0")
    return RedisUrl(mode, bool(scheme["tls"]), hosts, primary, options)


def require_protected_redis(url: str) -> None:
    """Raise ConfigError if a valid Redis URL lacks credentials."""
    if parse_redis_url(url).lacks_credentials:
        why = "any user or host that reaches an open Redis could announce an engine and receive prompts"
        hint = f"{PASSWORD_HINT} On a trusted network, you can instead set KVFERRY_INSECURE=1 for all processes."
        raise ConfigError(f"the Redis URL {redact(url)} has no password", why=why, hint=hint)


def _split(url: str) -> tuple[str, str, str]:
    """Split a URL without its scheme into credentials, hosts with path, and query string.

    Both a password and a query value may contain ``?`` and ``@``. The query starts at the first ``?name=`` that follows a
    well-formed list of hosts.
    """
    if url.startswith("/"):
        location, _, query = url.partition("?")
        return "", location, query
    for mark in re.finditer(r"\?[a-z_]+=", url):
        credentials, _, location = url[: mark.start()].rpartition("@")
        if not location.startswith(":") and all(map(_HOST.fullmatch, location.partition("/")[0].split(","))):
            return credentials, location, url[mark.start() + 1 :]
    credentials, _, rest = url.rpartition("@")
    location, _, query = rest.partition("?")
    return credentials, location, query


def _parse_query(query: str) -> dict[str, Any]:
    if any(pair and "=" not in pair for pair in query.split("&")):
        raise ValueError("each query parameter must be NAME=VALUE; write a literal & as %26")
    options: dict[str, Any] = dict(parse_url("redis://?" + query.replace("#", "%23")))
    if not 0 < options.get("socket_timeout", 1) < math.inf:
        raise ValueError("socket_timeout must be a positive number of seconds")
    return options


def _parse_host(text: str, mode: str) -> tuple[str, int]:
    match = _HOST.fullmatch(text)
    if match is None or not (match[1] or mode == "single"):
        raise ValueError("each server must be HOST or HOST:PORT, with a numeric port and an IPv6 address in brackets")
    port = int(match[2] or (_DEFAULT_SENTINEL_PORT if mode == "sentinel" else _DEFAULT_PORT))
    if not 0 < port < 65536:
        raise ValueError("the port must be between 1 and 65535")
    return unquote(match[1].strip("[]")) or "localhost", port
