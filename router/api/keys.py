"""API keys and what each one permits. Pure. Keys are kept only as SHA-256 digests, and errors never quote one."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any

from kvferry.common.values import parse_enum
from kvferry.keys import derive_namespace, is_derived
from kvferry.router.api.tenants import MAX_NAMESPACE, Tenant

_FIELDS = ("name", "key", "sha256", "role", "tenant")
_ANY_TENANT = "*"


class AccessError(Exception):
    """A request was refused. ``status`` is 401 if it has no valid key, and 403 if its key does not permit it."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class KeyRole(Enum):
    """What a key permits: inference, reading the cluster's state, or both as well as changing that state."""

    USER = "user"
    VIEWER = "viewer"
    ADMIN = "admin"


@dataclass(frozen=True, slots=True)
class Principal:
    """The caller of a request.

    Attributes:
        name: The key's name, for logs.
        role: None for an anonymous caller of a router without ``--api-keys-file``, who counts as a user and a viewer.
        tenant: The namespace to which the caller is confined, or None if it may select any.
    """

    name: str = "anonymous"
    role: KeyRole | None = None
    tenant: str | None = None

    def has_role(self, role: KeyRole) -> bool:
        return self.role in (role, KeyRole.ADMIN) or (self.role is None and role is not KeyRole.ADMIN)

    def require(self, role: KeyRole) -> None:
        """Raise AccessError unless the caller has ``role``."""
        if self.has_role(role):
            return
        if self.role is None:
            raise AccessError(401, "this request needs an admin key, from the router's --admin-key-file or state directory")
        raise AccessError(403, f"this request needs the role {role.value}, but the API key has the role {self.role.value}")

    def confine(self, requested: Tenant) -> Tenant:
        """Return the tenant that a request runs as. Raises AccessError if the request names another one."""
        if self.tenant is None:
            return requested
        if requested.name not in ("", self.tenant):
            raise AccessError(403, "the API key does not permit the requested tenant")
        if requested.salt and not self.tenant:  # Unless it is hashed, a lone salt selects the namespace of that name.
            return Tenant("", derive_namespace("", requested.salt))
        return Tenant(self.tenant, requested.salt)


def hash_key(key: str) -> bytes:
    """Return the digest by which a key is looked up. Comparing digests reveals nothing about a key through timing."""
    return hashlib.sha256(key.encode(errors="surrogatepass")).digest()


def check_key(key: str) -> str:
    """Return a key without surrounding whitespace. Raises ValueError if it cannot be sent in an HTTP header."""
    if not re.fullmatch(r"[!-~]{1,4096}", key.strip()):
        raise ValueError("a key must be 1 to 4096 printable ASCII characters without spaces")
    return key.strip()


def parse_keys(document: Mapping[str, Any]) -> dict[bytes, Principal]:
    """Return the principals of a key file by key digest. Raises ValueError, which names the entry."""
    entries = document.get("keys")
    if len(document) != 1 or not isinstance(entries, list) or not all(isinstance(entry, dict) for entry in entries):
        raise ValueError("the file must consist of [[keys]] tables, or of keys = [] to refuse every key")
    principals = {}
    for number, entry in enumerate(entries, 1):
        try:
            digest, principal = _parse_entry(entry)
            if digest in principals:
                raise ValueError("an earlier entry has the same key")
        except ValueError as error:
            raise ValueError(f"entry {number}: {error}") from None
        principals[digest] = principal
    return principals


def _parse_entry(entry: Mapping[str, Any]) -> tuple[bytes, Principal]:
    if not all(name in _FIELDS and isinstance(value, str) for name, value in entry.items()):
        raise ValueError(f"the only fields are {', '.join(_FIELDS)}, and each is a string")
    if not (name := entry.get("name", "").strip()) or not name.isprintable():
        raise ValueError("name is required, and must have no control or invisible characters, such as a no-break space")
    if ("key" in entry) == ("sha256" in entry):
        raise ValueError("exactly one of key and sha256 is required")
    if "sha256" in entry and not re.fullmatch(r"[0-9a-fA-F]{64}", entry["sha256"].strip()):
        raise ValueError("sha256 must be 64 hex digits")
    digest = hash_key(check_key(entry["key"])) if "key" in entry else bytes.fromhex(entry["sha256"])
    try:
        role = parse_enum(entry.get("role", "user"), tuple(KeyRole))
    except ValueError as error:
        raise ValueError(f"role: {error}") from None
    if entry.get("tenant") == _ANY_TENANT or ("tenant" not in entry and role is not KeyRole.USER):
        return digest, Principal(name, role)
    if role is not KeyRole.USER:
        raise ValueError(f"the role {role.value} covers the whole cluster; remove tenant, or give the key the role user")
    tenant = entry.get("tenant", name)
    if len(tenant) > MAX_NAMESPACE or is_derived(tenant):
        raise ValueError(f"tenant must have at most {MAX_NAMESPACE} characters, and must not end in ~ and 40 hex digits")
    return digest, Principal(name, role, tenant)
