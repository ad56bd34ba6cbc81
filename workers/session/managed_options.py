"""Fills in the sidecar options that the operator left out, with defaults derived from the engine that starts the sidecar."""

from __future__ import annotations

import contextlib
import hashlib
import io
import logging
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from kvferry.common.host_addresses import HOST_HINT, LOOPBACK, WILDCARDS, can_listen, choose_own_host, warn_if_local_name
from kvferry.common.options import parse
from kvferry.common.redact import redact
from kvferry.config import DaemonConfig
from kvferry.config.daemon import NO_ENGINE_URL
from kvferry.errors import ConfigError
from kvferry.types import Role
from kvferry.workers.session.sidecar_options import format_flags, list_options

log = logging.getLogger(__name__)


class ApiServer(NamedTuple):
    """Where an engine serves HTTP."""

    host: str
    port: int
    has_tls: bool = False


@dataclass(frozen=True, slots=True)
class EngineFacts:
    """The facts about an engine from which its sidecar's default options are derived.

    Attributes:
        host: The IP address by which the engine knows this host.
        role: The engine's role, such as prefill or decode, or None if the sidecar learns it when the engine attaches.
        server: The address of the engine's HTTP server, or None if there is none or it is unknown.
        suffix: Appended to the sidecar's node name if the engine has several sidecars. It is empty for the one that announces the
            engine to routers.
    """

    host: str
    role: Role | None = None
    server: ApiServer | None = None
    suffix: str = ""


def complete_options(
    options: Mapping[str, object], socket_dir: Path, engine: EngineFacts, environ: Mapping[str, str]
) -> dict[str, object]:
    """Return the ``options`` of a sidecar that an engine starts, with defaults filled in.

    An option that the environment or a configuration file sets gets no default. Raises ConfigError if an option is invalid, or
    if the default address belongs to another host.
    """
    # Warnings about options are hidden here, because the sidecar prints them too.
    with contextlib.redirect_stderr(io.StringIO()):
        config = parse(DaemonConfig, list(format_flags(options)), environ, prog="kvferry daemon")
    given = set(options) | {
        name
        for name, each in list_options().items()
        if getattr(config, name) != each.default or any(environ.get(variable) for variable in each.variables)
    }
    for name in ("directory", "object_url"):
        if redact(text := str(options.get(name, ""))) != text:
            log.warning("engines log their settings, so move %s and its credentials to KVFERRY_%s", name, name.upper())
    host, why = choose_own_host(config.directory, engine.host, environ, engine.server.host if engine.server else "")
    if "listen" not in given:
        if not can_listen(host):
            reason = f"that address was chosen because {why}, but this host does not have it"
            raise ConfigError(f"the sidecar cannot listen on {host}", why=reason, hint=HOST_HINT)
        advice = f" Other hosts cannot connect. {HOST_HINT}" if host == LOOPBACK else ""
        log.info("the sidecar listens on %s, because %s.%s", host, why, advice)
    defaults = _choose_addresses(config, host, has_listen="listen" in given)
    defaults["node"] = _choose_name(socket_dir, host, engine.server)
    if config.directory:
        if engine.server:
            warn_if_local_name(engine.server.host, "the engine's --host")
        url = _format_url(engine.server, host, engine.host) if engine.server else NO_ENGINE_URL
        defaults |= {"engine_url": url, "role": engine.role.value if engine.role else ""}
        if not (engine.server or engine.suffix or "engine_url" in given):
            log.info("no API server was found, so kvferry's router will only show this engine; set engine_url to route to it")
    completed = {name: value for name, value in defaults.items() if name not in given} | dict(options)
    if engine.suffix:
        completed |= {"node": f"{config.node or defaults['node']}-{engine.suffix}", "role": "", "engine_url": ""}
    return completed | {"socket_dir": socket_dir}


def _choose_name(socket_dir: Path, host: str, server: ApiServer | None) -> str:
    """Return a node name that differs between containers and cloned hosts with the same host name and socket path."""
    place = server.host if server else Path("/proc/self/ns/mnt").stat().st_ino
    digest = hashlib.blake2b(repr((bytes(socket_dir), host, place)).encode(), digest_size=2).hexdigest()
    port = f"-{server.port}" if server else ""
    return f"{socket.gethostname()}{port}-{digest}"


def _choose_addresses(config: DaemonConfig, host: str, *, has_listen: bool) -> dict[str, object]:
    """Return the sidecar's default listen and advertise addresses, which use free ports of ``host``.

    The data plane listens on the same IP address as ``--listen``. If that is a wildcard, ``host`` is advertised to peers.
    """
    control = _get_host(config.listen) if has_listen and not config.listen.startswith("unix:") else host
    if control in WILDCARDS and ":" in (_get_host(config.data_advertise) or _get_host(config.advertise) or host):
        control = "::"  # gRPC takes either wildcard for both families, so the data port must not be narrower.
    addresses: dict[str, object] = {"listen": f"{_bracket(host)}:0", "data_listen": f"{_bracket(control)}:0"}
    if control in WILDCARDS:
        addresses["advertise"] = _bracket(host)
    if control in WILDCARDS or _get_host(config.data_listen) in WILDCARDS:
        addresses["data_advertise"] = _bracket(_get_host(config.advertise) or host)
    return addresses


def _format_url(server: ApiServer, host: str, engine_host: str) -> str:
    is_ipv4_only = server.host in WILDCARDS and ":" not in server.host + engine_host
    if is_ipv4_only and ":" in host:
        server = server._replace(host=engine_host)
    if server.host in WILDCARDS and server.host != "::" and ":" in host:
        log.warning("the cluster reaches this host at %s, but the engine listens only on IPv4; give it --host ::", host)
    if server.host in WILDCARDS and not server.has_tls:
        return str(server.port)  # A bare port suffices, because the sidecar completes the URL with its advertised host.
    host = host if server.host in WILDCARDS else server.host
    return f"{'https' if server.has_tls else 'http'}://{_bracket(host)}:{server.port}"


def _get_host(address: str) -> str:
    host, colon, port = address.rpartition(":")
    return (host if colon and port.isdecimal() else address).strip("[]")


def _bracket(host: str) -> str:
    return f"[{host}]" if ":" in host else host
