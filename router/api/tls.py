"""TLS for the router's HTTP listener."""

from __future__ import annotations

import ssl
from pathlib import Path

from kvferry.common.metrics import Metrics
from kvferry.errors import ConfigError
from kvferry.security.reloading import Reloading


def create_server_context(certificate: Path | None, key: Path | None, metrics: Metrics | None = None) -> ssl.SSLContext | None:
    """Return a context that serves each new connection with the files' current content, or None for plain HTTP.

    Without ``key``, the certificate file must contain the key. Raises ConfigError if the files are unusable.
    """
    if certificate is None:
        if key is not None:
            raise ConfigError("--http-key-file needs --http-cert-file")
        return None
    contexts = Reloading([certificate, key or certificate], lambda: _load(certificate, key))
    if metrics is not None:
        metrics.watch_reloads("https", contexts)

    def select_current(connection: ssl.SSLObject, *_: object) -> None:
        connection.context = contexts.get()

    context = contexts.get()
    context.sni_callback = select_current  # OpenSSL calls it even if the client sends no server name.
    return context


def _load(certificate: Path, key: Path | None) -> ssl.SSLContext:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(certificate, key, password="")  # Otherwise OpenSSL prompts for an encrypted key's password.
    except ssl.SSLError as error:
        hint = "--http-cert-file must be a PEM certificate chain, and --http-key-file its unencrypted PEM key."
        raise ConfigError(f"cannot serve HTTPS with {certificate}", why=str(error), hint=hint) from None
    return context
