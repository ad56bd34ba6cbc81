"""The mTLS option, and the options of ``kvferry token``, ``kvferry certs`` and ``kvferry init``."""

from __future__ import annotations

from dataclasses import MISSING, dataclass
from pathlib import Path
from urllib.parse import urlsplit

from kvferry.common import values
from kvferry.common.options import option
from kvferry.config.common import Common

_MAX_DAYS = 3650


def _parse_days(text: str) -> int:
    days = values.parse_count(text.strip().removesuffix("d"))
    if not 1 <= days <= _MAX_DAYS:
        raise ValueError(f"expected 1 to {_MAX_DAYS} days")
    return days


def _parse_certificate_host(text: str) -> str:
    wildcard = "*." if text.startswith("*.") else ""
    host = wildcard + values.parse_host(text.removeprefix(wildcard).encode("idna").decode()).lower().removesuffix(".")
    if host.endswith(".kvferry.internal"):
        raise ValueError("names under kvferry.internal are reserved for roles")
    return host


def _parse_router(text: str) -> str:
    if "/" in text:
        raise ValueError("expected HOST or HOST:PORT, without a scheme or a path")
    address = values.parse_advertised(text)
    host = _parse_certificate_host(urlsplit(f"//{address}").hostname or "")
    if address.startswith("unix:") or host in ("0.0.0.0", "::"):  # noqa: S104
        raise ValueError("expected an address that other hosts can connect to")
    return address


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class MtlsOptions(Common):
    """Options of the commands that connect to other kvferry processes. Pass ``mtls_dir`` to ``security.configure``."""

    mtls_dir: Path | None = option(
        None,
        "Directory with ca.crt, tls.crt and tls.key, which are reloaded when they change. Mutual TLS then uses them instead of "
        "a join token or the state directory. See kvferry certs.",
        group="security",
        metavar="DIR",
    )


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class TokenConfig(Common):
    """Print the token with which engines join the fleet of this host's router. They take it as KVFERRY_TOKEN."""

    rotate: bool = option(False, "Create a new token. The earlier ones stay valid until --retire.", variable="TOKEN_ROTATE")
    retire: bool = option(
        False, "Invalidate all tokens but the newest. Their holders' certificates expire within a day.", variable="TOKEN_RETIRE"
    )


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class CertsConfig(Common):
    """Create a development CA, a certificate for each mTLS role, and a server certificate for HTTPS and Redis.

    Running it again keeps the CA and renews the certificates, which running processes then reload.
    """

    output: Path = option(MISSING, "Directory for the CA and the certificates.", operand="DIR", variable="CERTS_DIR")
    hosts: tuple[str, ...] = option(
        (),
        "DNS names and IP addresses to add to the server certificate, which is always valid for localhost.",
        values.list_of(_parse_certificate_host),
        variable="CERTS_HOSTS",
        metavar="HOST",
    )
    days: int = option(90, "Lifetime of the certificates in days.", _parse_days, variable="CERTS_DAYS", metavar="N")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class InitConfig(Common):
    """Write the certificates, keys and settings of a secure deployment with a KV store, in one folder for each kind of host.

    Running it again keeps the CA and the keys, renews the certificates and rewrites the settings.
    """

    output: Path = option(MISSING, "Directory for the folders.", operand="DIR", variable="INIT_DIR")
    router: str = option(
        MISSING,
        "Address at which clients and engines reach the router. The port of its API defaults to 8080.",
        _parse_router,
        variable="INIT_ROUTER",
        metavar="HOST[:PORT]",
    )
    directory: str = option(
        "",
        "A Redis URL that several routers share, or the HOST:PORT on which a single router serves the directory.",
        values.parse_directory,
        variable="INIT_DIRECTORY",
        default_text="port 7000 of the router",
    )
    hosts: tuple[str, ...] = option(
        (),
        "Further DNS names and IP addresses for the router's HTTPS certificate.",
        values.list_of(_parse_certificate_host),
        variable="CERTS_HOSTS",
        metavar="HOST",
    )
    days: int = option(365, "Lifetime of the certificates in days.", _parse_days, variable="CERTS_DAYS", metavar="N")
