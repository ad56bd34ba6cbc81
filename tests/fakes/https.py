"""Switches the test routers and fake engines to HTTPS, for one test or, with ``--router-tls``, for all."""

import atexit
import os
import shutil
import ssl
import tempfile
from datetime import timedelta
from functools import cache
from pathlib import Path

import aiohttp.connector
import certifi

from kvferry.router.backends.proxy.http.session import create_tls_context
from kvferry.security.authority import Authority

IS_ON = False


def turn_on_everywhere():
    """Also make stock HTTP clients and child processes trust the certificate."""
    global IS_ON  # noqa: PLW0603
    IS_ON = True
    trusted = str(_issue() / "ca.crt")
    os.environ["SSL_CERT_FILE"] = trusted
    certifi.where = lambda: trusted
    aiohttp.connector._SSL_CONTEXT_VERIFIED.load_verify_locations(trusted)


def format_url(port):
    return f"{'https' if IS_ON else 'http'}://127.0.0.1:{port}"


def get_ca_file():
    return _issue() / "ca.crt"


def get_router_options():
    return {"http_cert_file": _issue() / "tls.crt", "http_key_file": _issue() / "tls.key"} if IS_ON else {}


def list_router_flags():
    return [f"--{name.replace('_', '-')}={value}" for name, value in get_router_options().items()]


def create_client_context():
    return ssl.create_default_context(cafile=_issue() / "ca.crt") if IS_ON else None


def create_server_context():
    if not IS_ON:
        return None
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(_issue() / "tls.crt", _issue() / "tls.key")
    return context


@cache
def _issue():
    """Return a directory with a certificate that the routers in this process trust."""
    directory = Path(tempfile.mkdtemp(prefix="kvferry-https-"))
    atexit.register(shutil.rmtree, directory)
    Authority.create().issue(directory, "test", ["127.0.0.1", "localhost"], timedelta(days=1))
    create_tls_context().load_verify_locations(directory / "ca.crt")
    return directory
