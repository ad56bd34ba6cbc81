"""The join token: the one string that an engine's host needs to become a member of a fleet. Pure."""

from __future__ import annotations

import base64
import hashlib
import struct
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from kvferry.common.values import parse_address
from kvferry.errors import ConfigError

TOKEN_VARIABLE = "KVFERRY_TOKEN"  # noqa: S105
SECRET_BYTES = 16
REMEDIES = (
    f"Set {TOKEN_VARIABLE} to what `kvferry token` prints on the router's host. "
    "On a trusted network, you can instead set KVFERRY_INSECURE=1 for all routers, sidecars and engines."
)

_PREFIX = "kvf1-"
_FIELDS = struct.Struct(f"32s{SECRET_BYTES}s{SECRET_BYTES}s")
_CHECKSUM_BYTES = 4


@dataclass(frozen=True, slots=True)
class JoinToken:
    """A token, which is written as ``kvf1-CODE@HOST:PORT[,HOST:PORT...]``.

    Attributes:
        ca_digest: Identifies the fleet's CA, so that ``secret`` goes to no other server.
        secret: Entitles its holder to a sidecar's certificate. Only this part changes when the token is replaced.
        audit_key: Lets an engine verify the router's orders.
        routers: The routers' ``--join-listen`` addresses. Operators may edit them, so the checksum leaves them out.
    """

    ca_digest: bytes
    secret: bytes = field(repr=False)
    audit_key: bytes = field(repr=False)
    routers: tuple[str, ...]

    def encode(self) -> str:
        packed = _FIELDS.pack(self.ca_digest, self.secret, self.audit_key)
        code = base64.urlsafe_b64encode(packed + _compute_checksum(packed)).decode().rstrip("=")
        return f"{_PREFIX}{code}@{','.join(self.routers)}"

    def add_directory_host(self, directory: str) -> JoinToken:
        """Return a token that also tries the host of an embedded ``directory``. The router's name may change or not resolve."""
        host = directory.rpartition(":")[0]
        if not host or directory.startswith("unix:") or "://" in directory:
            return self
        port = self.routers[0].rpartition(":")[2]
        routers = dict.fromkeys((*self.routers, f"{host}:{port}"))
        return replace(self, routers=tuple(routers))

    @staticmethod
    def decode(text: str) -> JoinToken:
        """Parse the output of :meth:`encode`. Raises ValueError, whose message never quotes the text."""
        if not text.startswith(_PREFIX):
            raise ValueError(f"it does not start with {_PREFIX}")
        code, _, addresses = text.removeprefix(_PREFIX).partition("@")
        try:
            content = base64.urlsafe_b64decode(f"{code}==")
        except ValueError:
            content = b""
        packed = content[: _FIELDS.size]
        if len(packed) != _FIELDS.size or content[_FIELDS.size :] != _compute_checksum(packed):
            raise ValueError("its checksum is wrong, so a character is wrong or missing")
        try:
            routers = tuple(map(parse_address, addresses.split(",")))
        except ValueError:
            raise ValueError("it does not end with @HOST:PORT") from None
        ca_digest, secret, audit_key = _FIELDS.unpack(packed)
        return JoinToken(ca_digest, secret, audit_key, routers)


def read_token(environ: Mapping[str, str]) -> JoinToken | None:
    """Return the token in the environment, if there is one. Raises ConfigError if it is mistyped."""
    text = environ.get(TOKEN_VARIABLE, "").strip()
    try:
        return JoinToken.decode(text) if text else None
    except ValueError as error:
        hint = "Copy it again from `kvferry token` on the router's host."
        raise ConfigError(f"{TOKEN_VARIABLE} is mistyped", why=str(error), hint=hint) from None


def digest_ca(pem: bytes) -> bytes:
    return hashlib.sha256(pem).digest()


def _compute_checksum(packed: bytes) -> bytes:
    return zlib.crc32(packed).to_bytes(_CHECKSUM_BYTES, "big")
