"""The roles that a certificate grants.

A role is a DNS subject alternative name, because every issuer can set those, and TLS libraries verify them as they would a host
name. Addresses play no part, so one certificate serves every pod of a role.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any

from kvferry.common.backports import Self
from kvferry.errors import PermissionDeniedError


class PeerRole(Enum):
    ROUTER = "router"
    SIDECAR = "sidecar"
    """A sidecar, or an engine that has its own listener."""
    ADMIN = "admin"

    @property
    def dns_name(self) -> str:
        return f"{self.value}.kvferry.internal"


@dataclass(frozen=True, slots=True)
class Principal:
    """The subject of a verified certificate. ``name`` appears in logs and grants nothing."""

    name: str
    roles: frozenset[PeerRole]

    @classmethod
    def from_names(cls, common_names: Iterable[str], dns_names: Iterable[str]) -> Self:
        lowered = [name.lower() for name in dns_names]
        name = "".join(filter(str.isprintable, next(iter([*common_names, *lowered]), "")))
        return cls(name, frozenset(role for role in PeerRole if role.dns_name in lowered))

    @classmethod
    def from_certificate(cls, certificate: Mapping[str, Any]) -> Self:
        """Read the result of ``SSLObject.getpeercert()``."""
        return cls.from_names(
            (value for part in certificate.get("subject", ()) for key, value in part if key == "commonName"),
            (value for kind, value in certificate.get("subjectAltName", ()) if kind == "DNS"),
        )

    def require(self, allowed: Collection[PeerRole], action: str) -> None:
        """Raise PermissionDeniedError unless this subject has one of the ``allowed`` roles."""
        if not self.roles.isdisjoint(allowed):
            return
        if not allowed:
            raise PermissionDeniedError(f"{action} is not available over the network")
        raise PermissionDeniedError(
            f"{action} requires the role {' or '.join(sorted(role.value for role in allowed))}",
            why=f"the certificate {self.name!r} has {self.describe_roles()}",
            hint=f"Use a certificate with the DNS name {' or '.join(sorted(role.dns_name for role in allowed))}.",
        )

    def describe_roles(self) -> str:
        return f"the role {' and '.join(sorted(role.value for role in self.roles))}" if self.roles else "no role"
