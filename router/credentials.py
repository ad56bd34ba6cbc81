"""Sets up a router's keys and certificates from its state directory, and tells the operator and local commands about them."""

from __future__ import annotations

import logging
import socket
import sys
from contextlib import AsyncExitStack
from dataclasses import replace
from urllib.parse import urlsplit

from kvferry import security
from kvferry.common.host_addresses import LOOPBACK, WILDCARDS, find_source_address
from kvferry.common.options import is_insecure
from kvferry.config import RouterConfig
from kvferry.config.common import is_unset
from kvferry.errors import ConfigError
from kvferry.router.api.auth import StateKeys
from kvferry.router.api.joins import serve_joins
from kvferry.security.credentials import install
from kvferry.security.issuer import Issuer
from kvferry.security.local_routers import LocalRouter, identify_network, publish_router
from kvferry.security.members import is_remote, lacks_credentials, use_local_credentials
from kvferry.security.state import ADMIN_KEY_FILE, StateDirectory
from kvferry.security.tokens import TOKEN_VARIABLE, JoinToken

log = logging.getLogger(__name__)

_ORDER_KEY_FILE = "order-key"
_REDIS_JOIN_PORT = 7001


class RouterCredentials:
    """Call :meth:`start` before the router opens a gRPC port, and :meth:`announce` once it listens for HTTP."""

    def __init__(self, config: RouterConfig, stack: AsyncExitStack) -> None:
        self.keys = StateKeys()
        self._config = config
        self._stack = stack
        self._join_address = ""
        self._new_token: JoinToken | None = None
        self._uses_ca = False

    async def start(self) -> None:
        """Load or create the secrets, and take tokens if sidecars may be on other hosts. Raises ConfigError."""
        config = self._config
        security.configure(config.mtls_dir, security.PeerRole.ROUTER)
        join_listen = choose_join_listen(config)
        self._uses_ca = bool(join_listen) or lacks_credentials()
        try:
            self.keys = _load_keys(StateDirectory.locate(), config)
        except ConfigError as error:
            if join_listen:
                raise
            log.info("the router keeps no keys across restarts: %s", error)
        if join_listen:
            await self._take_tokens(StateDirectory.locate(), join_listen)
        has_sidecars = "://" in config.directory or not is_unset(config.directory_listen)
        use_local_credentials(security.PeerRole.ROUTER, may_be_alone=not has_sidecars)
        for warning in security.list_warnings():
            log.warning("%s", warning)

    def announce(self, listener: socket.socket) -> None:
        """Let this host's commands find the router, and print the secrets of a new fleet."""
        bound_host, port = listener.getsockname()[:2]
        join_host = urlsplit(f"//{self._join_address}").hostname or ""
        is_wildcard = bound_host in WILDCARDS
        if self._config.http_cert_file is None:
            own_host = LOOPBACK if is_wildcard else bound_host
            hosts = {own_host, self._config.host}
            if own_host in (LOOPBACK, "::1"):
                hosts.add("localhost")
            if is_wildcard:
                hosts |= {"::1", socket.gethostname(), join_host}
            url = f"http://{_join(own_host, port)}"
            self._publish(LocalRouter(url, tuple(hosts), identify_network(), bool(self.keys.admin_key), self._uses_ca))
        if self._new_token:
            self._print_secrets(self._new_token, _join(join_host if is_wildcard else bound_host, port))

    async def _take_tokens(self, state: StateDirectory, join_listen: str) -> None:
        issuer = Issuer(state, may_create=True)
        install(issuer.create_credentials(security.PeerRole.ROUTER))
        self.keys = replace(self.keys, audit_key=issuer.audit_key, takes_tokens=True)
        if issuer.is_new:
            log.info("created a CA and a token in %s; tokens of an earlier state directory are not valid", state.path)
        try:
            self._join_address = await self._stack.enter_async_context(serve_joins(issuer, join_listen))
        except ConfigError as error:
            if self._config.join_listen or "://" not in self._config.directory:
                raise
            log.warning("only other routers take tokens: %s", error)  # Routers on one host have the same default.
            return
        log.info("engines join on %s, with the token that `kvferry token` prints", self._join_address)
        try:
            issuer.record_address(self._join_address)
        except ConfigError as error:
            log.info("`kvferry token` will not know this router's address: %s", error)
            return
        if not issuer.has_served:
            self._new_token = issuer.build_token(self._join_address)

    def _publish(self, router: LocalRouter) -> None:
        try:
            self._stack.enter_context(publish_router(StateDirectory.locate(), router))
        except ConfigError as error:
            log.info("commands on this host need --router and --admin-key-file: %s", error)

    def _print_secrets(self, token: JoinToken, http_address: str) -> None:
        """Write to standard output, because the log on standard error is often collected. Only a terminal gets the admin key."""
        scheme = "https" if self._config.http_cert_file else "http"
        access = ""
        if self.keys.admin_key and sys.stdout.isatty():
            access = f"#key={self.keys.admin_key}"
        elif self.keys.admin_key:
            access = f" and its key is in {StateDirectory.locate().path / ADMIN_KEY_FILE}"
        print(f"Start each engine with {TOKEN_VARIABLE}={token.encode()}")  # noqa: T201
        print(f"The dashboard is at {scheme}://{http_address}/admin{access}", flush=True)  # noqa: T201


def choose_join_listen(config: RouterConfig) -> str:
    """Return the address on which the router takes tokens, or "" if its fleet uses none."""
    if config.mtls_dir:
        return ""
    if config.join_listen:
        return config.join_listen
    if is_insecure():
        return ""
    if "://" in config.directory:
        return _join(find_source_address(config.directory) or "::", _REDIS_JOIN_PORT) if is_remote(config.directory) else ""
    if not is_remote(config.directory_listen):
        return ""
    host, _, port = config.directory_listen.rpartition(":")
    return f"{host}:{int(port) + 1 if int(port) else 0}"


def _load_keys(state: StateDirectory, config: RouterConfig) -> StateKeys:
    admin_key = "" if config.api_keys_file else state.ensure_secret(ADMIN_KEY_FILE)
    return StateKeys(admin_key=admin_key, order_key=state.ensure_secret(_ORDER_KEY_FILE))


def _join(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
