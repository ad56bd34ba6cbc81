"""The certificate authority of a state directory, ``kvferry init`` and ``kvferry certs``."""

from __future__ import annotations

import ipaddress
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Self

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvferry.errors import ConfigError
from kvferry.security.credentials import CA_FILE, CERT_FILE, KEY_FILE, KeyPair
from kvferry.security.files import replace_file

_Key = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey

CA_LIFETIME = timedelta(days=3650)
# Certificates are backdated by this and a hundredth of their lifetime, because clocks differ and get corrected.
_CLOCK_SKEW = timedelta(minutes=5)


@dataclass(frozen=True, slots=True)
class Authority:
    """A self-signed CA that issues ECDSA P-256 certificates. Methods that use files raise OSError."""

    certificate: x509.Certificate
    key: _Key

    @classmethod
    def create(cls) -> Self:
        key = ec.generate_private_key(ec.SECP256R1())
        name = _name(f"kvferry development CA {secrets.token_hex(4)}")  # Unique, so that two can share a trust bundle.
        builder = _start_certificate(name, name, key, datetime.now(UTC) + CA_LIFETIME, is_ca=True)
        return cls(builder.sign(key, hashes.SHA256()), key)

    @classmethod
    def load(cls, directory: Path) -> Self:
        """Read the CA that :meth:`save` wrote. Raises ConfigError if it is corrupt or has expired."""
        try:
            certificate = x509.load_pem_x509_certificate((directory / CERT_FILE).read_bytes())
            key = load_pem_private_key((directory / KEY_FILE).read_bytes(), None)
            if not isinstance(key, _Key) or key.public_key() != certificate.public_key():
                raise ValueError(f"{KEY_FILE} is not the ECDSA or RSA key of {CERT_FILE}")
            if certificate.not_valid_after_utc < datetime.now(UTC):
                raise ValueError("it has expired")
        except (ValueError, TypeError, UnsupportedAlgorithm) as error:
            hint = "Restore it, or choose another directory to create a new CA."
            raise ConfigError(f"cannot use the CA in {directory}", why=str(error), hint=hint) from error
        return cls(certificate, key)

    @property
    def pem(self) -> bytes:
        return self.certificate.public_bytes(Encoding.PEM)

    def save(self, directory: Path) -> None:
        _write_pair(directory, _encode_pair(self.certificate, self.key))

    def issue(self, directory: Path, common_name: str, hosts: Sequence[str], lifetime: timedelta) -> datetime:
        """Write a new key and a client and server certificate for the DNS names and IP addresses in ``hosts``.

        An existing ca.crt that includes this CA is kept, because it may trust a second CA during a rotation.

        Returns:
            When the certificate expires, which is no later than the CA does.
        """
        pair = self.create_pair(common_name, hosts, lifetime)
        _write_pair(directory, pair)
        if not (trusted := directory / CA_FILE).exists() or self.pem not in trusted.read_bytes():
            replace_file(trusted, self.pem, 0o644)
        return x509.load_pem_x509_certificate(pair.chain).not_valid_after_utc

    def create_pair(self, common_name: str, hosts: Sequence[str], lifetime: timedelta) -> KeyPair:
        """Return the key and the certificate that :meth:`issue` would write."""
        key = ec.generate_private_key(ec.SECP256R1())
        expires_at = min(datetime.now(UTC) + lifetime, self.certificate.not_valid_after_utc)
        usages = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
        builder = (
            _start_certificate(_name(common_name), self.certificate.subject, key, expires_at, is_ca=False)
            .add_extension(x509.SubjectAlternativeName(map(_alternative_name, hosts)), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key()), critical=False)
            .add_extension(usages, critical=False)
        )
        return _encode_pair(builder.sign(self.key, hashes.SHA256()), key)


def read_hosts(directory: Path) -> list[str]:
    """Return the DNS names and IP addresses of the certificate in ``directory``, or none if it is missing or corrupt."""
    try:
        extensions = x509.load_pem_x509_certificate((directory / CERT_FILE).read_bytes()).extensions
        return [str(name.value) for name in extensions.get_extension_for_class(x509.SubjectAlternativeName).value]
    except (FileNotFoundError, ValueError, x509.ExtensionNotFound):
        return []


def _start_certificate(
    subject: x509.Name, issuer: x509.Name, key: _Key, expires_at: datetime, *, is_ca: bool
) -> x509.CertificateBuilder:
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    now = datetime.now(UTC)
    starts_at = now - _CLOCK_SKEW - (expires_at - now) / 100
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(starts_at)
        .not_valid_after(expires_at)
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _alternative_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _encode_pair(certificate: x509.Certificate, key: _Key) -> KeyPair:
    return KeyPair(certificate.public_bytes(Encoding.PEM), key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))


def _write_pair(directory: Path, pair: KeyPair) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    replace_file(directory / KEY_FILE, pair.key, 0o600)
    replace_file(directory / CERT_FILE, pair.chain, 0o644)
