"""Validates and holds this process's certificate, key and trusted CAs.

They are issued at run time, or come from a directory with ca.crt, tls.crt and tls.key, as in a Kubernetes TLS Secret.
"""

from __future__ import annotations

import contextlib
import re
import ssl
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any, Protocol

from kvferry.common.memfd import create_memfd
from kvferry.errors import ConfigError, KvferryError, PermissionDeniedError
from kvferry.security.reloading import Reloading, TransientError
from kvferry.security.roles import PeerRole, Principal

CA_FILE = "ca.crt"
CERT_FILE = "tls.crt"
KEY_FILE = "tls.key"

_MAX_FILE_BYTES = 1 << 20
_NOT_YET_VALID = 9  # OpenSSL's X509_V_ERR_CERT_NOT_YET_VALID.
_PEM_BLOCK = re.compile(rb"-----BEGIN ([A-Z ]{1,32})-----([\w\s+/=]+)-----END \1-----")
_HINT = f"The directory needs {CA_FILE}, {CERT_FILE} and an unencrypted {KEY_FILE} in PEM format; `kvferry certs` creates them."


@dataclass(frozen=True, slots=True, eq=False)
class Bundle:
    """One consistent version of the files: as PEM for gRPC, and as contexts for data connections.

    Attributes:
        valid_from: When the certificate became valid, in Unix seconds.
        expires_at: When it expires.
    """

    ca: bytes
    chain: bytes
    key: bytes = field(repr=False)
    client: ssl.SSLContext
    server: ssl.SSLContext
    principal: Principal
    valid_from: float
    expires_at: float


@dataclass(frozen=True, slots=True)
class KeyPair:
    """A certificate with any intermediates, and its key, both as PEM."""

    chain: bytes
    key: bytes = field(repr=False)

    def load_into(self, context: ssl.SSLContext) -> None:
        """Make this the context's certificate. OpenSSL needs a file, which gets no name. Raises ssl.SSLError."""
        with _open_nameless_file() as file:
            file.write(self.chain + self.key)
            context.load_cert_chain(f"/proc/self/fd/{file.fileno()}", password="")  # Never prompt on the terminal.


class CredentialSource(Protocol):
    """Credentials that change while the process runs. Thread-safe."""

    @property
    def origin(self) -> str:
        """Where they come from, as a phrase that can follow "the certificate"."""

    @property
    def error(self) -> KvferryError | None:
        """Why the latest update failed."""

    def get(self) -> Bundle:
        """Return the current version, which stays the same object until it is replaced."""

    def describe_failure(self) -> str:
        """Return why the credentials are not current, or ""."""


class IssuedCredentials:
    """Credentials that exist only in memory. Raises ConfigError if a peer with the same CA would reject them."""

    def __init__(self, origin: str, ca: bytes, pair: KeyPair, role: PeerRole) -> None:
        self.origin = origin
        self.error: KvferryError | None = None
        self._role = role
        self._bundle = self._verify(ca, pair)

    def get(self) -> Bundle:
        return self._bundle

    def describe_failure(self) -> str:
        return f"renewal failed, so the previous certificate stays in use: {error}" if (error := self.error) else ""

    def replace(self, pair: KeyPair) -> None:
        self._bundle = self._verify(self._bundle.ca, pair)
        self.error = None

    def _verify(self, ca: bytes, pair: KeyPair) -> Bundle:
        return _create_bundle(ca, pair, self._role, self.origin, "Check that this host's clock agrees with the router's.")


class Credentials(Reloading[Bundle]):
    """The certificate, key and trusted CAs in ``directory``. They are reloaded when the files change.

    Args:
        role: The role in which this process accepts connections. With None, a client certificate of any role is enough.

    Raises:
        ConfigError: A file is unusable, or a peer with the same CAs would reject the certificate.
    """

    def __init__(self, directory: Path, role: PeerRole | None = None) -> None:
        self.directory = directory
        self.origin = f"in {directory}"
        try:
            super().__init__([directory / name for name in (CA_FILE, CERT_FILE, KEY_FILE)], lambda: _load(directory, role))
        except ConfigError as error:
            with contextlib.suppress(OSError):
                if (nested := directory / (role or PeerRole.ADMIN).value).is_dir():
                    error.hint = f"Did you mean {nested}?"
            error.hint = error.hint or _HINT
            raise


_credentials: CredentialSource | None = None


def configure(directory: Path | None, role: PeerRole | None = None) -> None:
    """Require mTLS on every gRPC and data connection that this process opens or accepts from now on. None changes nothing.

    The identity is process-wide, so that no connection can be left in plaintext by omitting an argument.
    """
    if directory is not None:
        install(Credentials(directory, role))


def install(credentials: CredentialSource | None) -> None:
    """As :func:`configure`, with credentials from any source."""
    global _credentials  # noqa: PLW0603
    _credentials = credentials


def get_credentials() -> CredentialSource | None:
    """Return the credentials of this process, or None if mTLS is off."""
    return _credentials


def describe_tls_error(error: ssl.SSLError) -> str:
    """Return OpenSSL's reason, such as "certificate has expired", without its codes and source location."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_message
    return re.sub(r"^\w+ alert ", "", (error.reason or "malformed file").lower().replace("_", " "))


def _open_nameless_file() -> IO[bytes]:
    try:
        return open(create_memfd("kvferry-key"), "wb", buffering=0)  # noqa: PTH123
    except OSError:  # A sandbox may forbid memfds.
        return tempfile.TemporaryFile(buffering=0)


def _load(directory: Path, role: PeerRole | None) -> Bundle:
    ca = _read_pem(directory / CA_FILE, "CERTIFICATE")
    chain = _read_pem(directory / CERT_FILE, "CERTIFICATE")
    key = _read_pem(directory / KEY_FILE, "PRIVATE KEY")
    hint = f"{CERT_FILE} must be current, match {KEY_FILE}, chain to a root in {CA_FILE}, and allow client and server auth."
    return _create_bundle(ca, KeyPair(chain, key), role, f"in {directory}", hint)


def _create_bundle(ca: bytes, pair: KeyPair, role: PeerRole | None, origin: str, hint: str) -> Bundle:
    what = f"cannot use the certificate {origin}"
    try:
        client, server = (_create_context(ca, pair, is_server) for is_server in (False, True))
        client.verify_mode = ssl.CERT_REQUIRED if role else ssl.CERT_NONE  # Only a server needs the usage "server auth".
        certificate = _connect_to_self(client, server)
        client.verify_mode = ssl.CERT_REQUIRED
        principal = Principal.from_certificate(certificate)
        principal.require([role] if role else list(PeerRole), "this process")
    except ssl.SSLError as error:
        is_early = isinstance(error, ssl.SSLCertVerificationError) and error.verify_code == _NOT_YET_VALID
        raise (TransientError if is_early else ConfigError)(what, why=describe_tls_error(error), hint=hint) from error
    except PermissionDeniedError as error:
        raise ConfigError(what, why=f"{error.what}, but {error.why}", hint=error.hint) from None
    valid_from, expires_at = (ssl.cert_time_to_seconds(certificate[name]) for name in ("notBefore", "notAfter"))
    return Bundle(ca, pair.chain, pair.key, client, server, principal, valid_from, expires_at)


def _read_pem(path: Path, kind: str) -> bytes:
    """Return the file's PEM blocks of one kind, without the comments and byte order marks that only some libraries accept."""
    if not path.is_file() or path.stat().st_size > _MAX_FILE_BYTES:
        raise ConfigError(f"{path} is not a regular file of at most 1 MiB")
    blocks = [
        b"-----BEGIN %b-----\n%b\n-----END %b-----\n" % (label, b"\n".join(body.split()), label)
        for label, body in _PEM_BLOCK.findall(path.read_bytes())
        if label.endswith(kind.encode()) and b"ENCRYPTED" not in label
    ]
    if not blocks:
        raise ConfigError(f"{path} contains no usable {kind.lower()}")
    return b"".join(blocks)


def _create_context(ca: bytes, pair: KeyPair, is_server: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # Both ends check the peer's role instead.
    context.verify_mode = ssl.CERT_REQUIRED
    if is_server:
        context.num_tickets = 0  # A resumed session would skip certificate verification.
    context.load_verify_locations(cadata=ca.decode())
    pair.load_into(context)
    return context


def _connect_to_self(client: ssl.SSLContext, server: ssl.SSLContext) -> Mapping[str, Any]:
    """Run a handshake in memory, which verifies the certificate exactly as a peer will, and return the certificate."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    caller = client.wrap_bio(to_client, to_server)
    callee = server.wrap_bio(to_server, to_client, server_side=True)
    for end in (caller, callee) * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return callee.getpeercert() or {}
