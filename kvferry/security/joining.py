"""Trades a join token for a sidecar's certificate, and keeps that renewed. It needs only the standard library.

1. ``GET /ca`` fetches the CA's certificate from an unverified server. The token has its digest.
2. ``POST /certificate`` sends the token's secret to a server that this CA vouches for, and returns a key and a certificate.
"""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import logging
import socket
import ssl
import threading
import time
from collections.abc import Mapping

import msgspec

from kvferry.common.backoff import double_delay
from kvferry.common.supervisor import restarting
from kvferry.errors import ConfigError, KvferryError, PeerUnavailableError
from kvferry.security.credentials import IssuedCredentials, KeyPair, describe_tls_error
from kvferry.security.roles import PeerRole
from kvferry.security.tokens import TOKEN_VARIABLE, JoinToken, digest_ca

log = logging.getLogger(__name__)

SERVER_NAME = "join.kvferry.internal"
CA_PATH = "/ca"
CERTIFICATE_PATH = "/certificate"

_CALL_SECONDS = 5.0
_MAX_RESPONSE_BYTES = 64 << 10
_MIN_RETRY_SECONDS = 0.25
_MAX_RETRY_SECONDS = 4.0
_MAX_SLEEP_SECONDS = 60.0
_CURRENT_HINT = "`kvferry token` on the router's host prints the current one."


def join(token: JoinToken) -> IssuedCredentials:
    """Return a sidecar's credentials, which are not renewed.

    Raises:
        ConfigError: The token is not valid.
        PeerUnavailableError: No router has responded.
    """
    ca, pair = _request_from_any(token)
    return IssuedCredentials(f"from {TOKEN_VARIABLE}", ca, pair, PeerRole.SIDECAR)


async def join_and_renew(token: JoinToken) -> IssuedCredentials:
    """Wait for a router, and return credentials that a thread renews. Raises ConfigError if the token is not valid."""
    credentials = await _wait_to_join(token)
    threading.Thread(target=_keep_renewing, args=(token, credentials), name="kvferry-renewal", daemon=True).start()
    return credentials


async def _wait_to_join(token: JoinToken) -> IssuedCredentials:
    delay = _MIN_RETRY_SECONDS
    logged = ""
    while True:
        try:
            return await asyncio.to_thread(join, token)
        except PeerUnavailableError as error:
            if str(error) != logged:
                logged = str(error)
                log.warning("waiting for a router: %s", error)
        await asyncio.sleep(delay)
        delay = double_delay(delay, _MIN_RETRY_SECONDS, _MAX_RETRY_SECONDS)


@restarting("the renewal of the certificate")
def _keep_renewing(token: JoinToken, credentials: IssuedCredentials) -> None:
    """Renew each certificate after a third of its lifetime. An expired one is renewed in the same way."""
    while True:
        seconds = max(_MIN_RETRY_SECONDS, (credentials.get().expires_at - time.time()) / 3)
        due_at = time.time() + seconds
        while (seconds_left := due_at - time.time()) > 0:
            time.sleep(min(seconds_left, _MAX_SLEEP_SECONDS))  # The wall clock may jump, as after a suspension.
        delay = _MIN_RETRY_SECONDS
        while not _try_renewal(token, credentials):
            time.sleep(delay)
            delay = double_delay(delay, _MIN_RETRY_SECONDS, _MAX_SLEEP_SECONDS)


def _try_renewal(token: JoinToken, credentials: IssuedCredentials) -> bool:
    try:
        _, pair = _request_from_any(token)
        credentials.replace(pair)
    except KvferryError as error:
        if str(error) != str(credentials.error):
            log.warning("the certificate was not renewed: %s", error)
        credentials.error = error
        return False
    log.info("renewed the certificate")
    return True


def _request_from_any(token: JoinToken) -> tuple[bytes, KeyPair]:
    """Try each of the token's routers. If all fail, a refusal says more than a router that is down."""
    errors: list[KvferryError] = []
    for address in token.routers:
        try:
            return _request(token, address)
        except (ConfigError, PeerUnavailableError) as error:
            errors.append(error)
    raise max(errors, key=lambda error: isinstance(error, ConfigError))


def _request(token: JoinToken, address: str) -> tuple[bytes, KeyPair]:
    status, ca = _fetch(address, None, "GET", CA_PATH, {})
    if status != http.client.OK:
        raise _explain_absence(address, f"HTTP status {status}")
    if digest_ca(ca) != token.ca_digest:
        why = f"the router at {address} has another CA, so it serves another fleet or has lost its state directory"
        raise ConfigError(f"{TOKEN_VARIABLE} is not this router's token", why=why, hint=_CURRENT_HINT)
    status, body = _fetch(address, ca, "POST", CERTIFICATE_PATH, {"authorization": f"Bearer {token.secret.hex()}"})
    if status == http.client.FORBIDDEN:
        why = f"the router at {address} has retired it, or has an outdated copy of the state directory"
        raise ConfigError(f"{TOKEN_VARIABLE} is no longer valid", why=why, hint=_CURRENT_HINT)
    try:
        return ca, msgspec.json.decode(body, type=KeyPair)
    except msgspec.DecodeError:
        why = body.decode(errors="replace")[:500] if status != http.client.OK else "its response is malformed"
        raise PeerUnavailableError(f"the router at {address} has issued no certificate", why=why) from None


def _fetch(address: str, ca: bytes | None, method: str, path: str, headers: Mapping[str, str]) -> tuple[int, bytes]:
    """Return the status and body of an HTTPS request. Without ``ca``, the server is not verified."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    if ca is None:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    else:
        context.load_verify_locations(cadata=ca.decode())
    host, _, port = address.rpartition(":")
    try:
        with (
            socket.create_connection((host.strip("[]"), int(port)), _CALL_SECONDS) as plain,
            contextlib.closing(http.client.HTTPConnection(SERVER_NAME)) as connection,
        ):
            connection.sock = context.wrap_socket(plain, server_hostname=SERVER_NAME)
            connection.request(method, path, headers=headers)
            with connection.getresponse() as response:
                return response.status, response.read(_MAX_RESPONSE_BYTES)
    except ssl.SSLCertVerificationError as error:
        hint = "Check this host's clock, and the address at the end of the token."
        raise ConfigError(f"cannot verify the router at {address}", why=describe_tls_error(error), hint=hint) from None
    except (OSError, UnicodeError, http.client.HTTPException) as error:
        raise _explain_absence(address, getattr(error, "strerror", None) or type(error).__name__) from None


def _explain_absence(address: str, why: str) -> PeerUnavailableError:
    hint = (
        "Start the router, without KVFERRY_INSECURE. "
        f"The end of {TOKEN_VARIABLE} must be an address at which this host reaches its --join-listen."
    )
    return PeerUnavailableError(f"no router takes tokens at {address}", why=why, hint=hint)
