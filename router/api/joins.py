"""Serves ``--join-listen``, the only port of a closed fleet that takes a token instead of a certificate.

:mod:`kvferry.security.joining` describes the protocol.
"""

from __future__ import annotations

import contextlib
import logging
import socket
import ssl
from collections.abc import AsyncIterator
from functools import partial

import msgspec
from aiohttp import web

from kvferry.common.host_addresses import WILDCARDS
from kvferry.common.listen_errors import explain_listen_failure
from kvferry.common.listeners import open_listener
from kvferry.errors import ConfigError
from kvferry.security.issuer import Issuer
from kvferry.security.joining import CA_PATH, CERTIFICATE_PATH, SERVER_NAME

log = logging.getLogger(__name__)

_BACKLOG = 1024
_IDLE_SECONDS = 5.0


@contextlib.asynccontextmanager
async def serve_joins(issuer: Issuer, address: str) -> AsyncIterator[str]:
    """Listen on HOST:PORT within this context, and yield the address for tokens. Raises ConfigError if that fails."""
    host, _, port = address.rpartition(":")
    is_wildcard = host.strip("[]") in WILDCARDS
    try:
        # gRPC takes either wildcard for both families, so this port must not be narrower than the directory's.
        listener = open_listener("::" if is_wildcard else host.strip("[]"), int(port), _BACKLOG)
    except (OSError, OverflowError) as error:
        raise explain_listen_failure(address, "--join-listen", str(error)) from error
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    issuer.issue_locally("join", SERVER_NAME).load_into(context)
    application = web.Application()
    application.router.add_get(CA_PATH, partial(_send_ca, issuer))
    application.router.add_post(CERTIFICATE_PATH, partial(_send_certificate, issuer))
    runner = web.AppRunner(application, access_log=None, keepalive_timeout=_IDLE_SECONDS, shutdown_timeout=1)
    await runner.setup()
    try:
        await web.SockSite(runner, listener, ssl_context=context, backlog=_BACKLOG).start()
        yield f"{socket.gethostname() if is_wildcard else host}:{listener.getsockname()[1]}"
    finally:
        await runner.cleanup()


async def _send_ca(issuer: Issuer, _: web.Request) -> web.Response:
    return web.Response(body=issuer.ca)


async def _send_certificate(issuer: Issuer, request: web.Request) -> web.Response:
    try:
        secret = bytes.fromhex(request.headers.get("authorization", "").removeprefix("Bearer "))
    except ValueError:
        secret = b""
    try:
        age = issuer.find_age(secret)
    except ConfigError as error:
        log.warning("cannot check the token of %s: %s", request.remote, error)
        return web.Response(status=503, text="its state directory is lost or damaged; see its log")
    if age is None:
        log.warning("refused a certificate to %s, whose token is retired or wrong", request.remote)
        return web.Response(status=403, text="the token is not valid")
    log.info("issued a certificate to %s, which has %s token", request.remote, "an earlier" if age else "the current")
    return web.Response(body=msgspec.json.encode(issuer.issue_to_sidecar()), content_type="application/json")
