"""The fleet's CA and join tokens in a state directory."""

from __future__ import annotations

import contextlib
import hmac
import secrets
from collections.abc import Sequence
from datetime import timedelta

from kvferry.errors import ConfigError
from kvferry.security.authority import CA_LIFETIME, Authority
from kvferry.security.credentials import IssuedCredentials, KeyPair
from kvferry.security.roles import PeerRole
from kvferry.security.state import STATE_VARIABLE, StateDirectory
from kvferry.security.tokens import SECRET_BYTES, JoinToken, digest_ca

# A retired token's holder stays a member for this long. Sidecars renew early, and so outlast 16 hours without a router.
SIDECAR_LIFETIME = timedelta(hours=24)

_CA_FOLDER = "ca"
_SECRETS_FILE = "join-secrets"  # One on each line, the current one first.
_AUDIT_KEY_FILE = "audit-key"
_ADDRESS_FILE = "join-address"


class Issuer:
    """Issues a fleet's tokens and certificates. The constructor and the methods that use files raise ConfigError.

    Args:
        may_create: Whether to start a new fleet if the directory has none.

    Attributes:
        is_new: Whether it has done so.
        has_served: Whether a router had already taken tokens for this CA.
    """

    def __init__(self, state: StateDirectory, *, may_create: bool = False) -> None:
        self.state = state
        self.has_served = bool(state.read(_ADDRESS_FILE))
        self.is_new = not (self.has_served or state.read(_SECRETS_FILE))
        if self.is_new and not may_create:
            raise self._explain_absence()
        if self.is_new:
            self._create_authority()
            state.ensure_secret(_AUDIT_KEY_FILE, SECRET_BYTES)
            state.ensure_secret(_SECRETS_FILE, SECRET_BYTES)
        with state.explaining_errors():
            if not (state.path / _CA_FOLDER).is_dir():
                raise self._explain_damage(_CA_FOLDER)
            state.require_own(state.path / _CA_FOLDER)
            self._authority = Authority.load(state.path / _CA_FOLDER)
        self.ca = self._authority.pem
        self._read_secrets(_SECRETS_FILE)  # Report damage now, and not when a sidecar joins.
        self.audit_key = self._read_secrets(_AUDIT_KEY_FILE)[0]

    def build_token(self, address: str = "") -> JoinToken:
        """Return the current token for the router at ``address``, by default for the one that started last."""
        address = address or self.state.read(_ADDRESS_FILE)
        if not address:
            raise self._explain_absence()
        return JoinToken(digest_ca(self.ca), self._read_secrets(_SECRETS_FILE)[0], self.audit_key, (address,))

    def record_address(self, address: str) -> None:
        if self.state.read(_ADDRESS_FILE) != address:
            self.state.write(_ADDRESS_FILE, address)

    def find_age(self, secret: bytes) -> int | None:
        """Return how often a token has been replaced, or None if it is not valid. Changes to the file apply at once."""
        for age, known in enumerate(self._read_secrets(_SECRETS_FILE)):
            if hmac.compare_digest(known, secret):
                return age
        return None

    def rotate(self) -> None:
        """Make a new token the current one. The earlier ones stay valid."""
        earlier = [each.hex() for each in self._read_secrets(_SECRETS_FILE)]
        self.state.write(_SECRETS_FILE, "\n".join([secrets.token_hex(SECRET_BYTES), *earlier]))

    def retire(self) -> None:
        """Invalidate all tokens but the current one."""
        self.state.write(_SECRETS_FILE, self._read_secrets(_SECRETS_FILE)[0].hex())

    def issue_to_sidecar(self) -> KeyPair:
        return self._authority.create_pair("kvferry-sidecar", [PeerRole.SIDECAR.dns_name], SIDECAR_LIFETIME)

    def issue_locally(self, name: str, dns_name: str) -> KeyPair:
        """Return a key that stays in this process. It needs no renewal, because the process has the CA's key anyway."""
        return self._authority.create_pair(f"kvferry-{name}", [dns_name], CA_LIFETIME)

    def create_credentials(self, *roles: PeerRole) -> IssuedCredentials:
        """Return credentials that stay in this process, and likewise need no renewal."""
        return _create_credentials(self._authority, f"from the CA in {self.state.path}", roles)

    def _create_authority(self) -> None:
        folder = self.state.path / _CA_FOLDER
        with self.state.drafting() as drafts:
            Authority.create().save(drafts / _CA_FOLDER)
            try:
                (drafts / _CA_FOLDER).rename(folder)
            except OSError:
                if not folder.is_dir():  # Otherwise another router was faster.
                    raise

    def _read_secrets(self, name: str) -> list[bytes]:
        with contextlib.suppress(ValueError):
            found = list(map(bytes.fromhex, self.state.read(name).split()))
            if {len(each) for each in found} == {SECRET_BYTES}:
                return found
        raise self._explain_damage(name)

    def _explain_absence(self) -> ConfigError:
        hint = f"Run this on the host of a router that has a --join-listen, as its user and with its {STATE_VARIABLE}."
        return ConfigError(f"there is no token in {self.state.path}", hint=hint)

    def _explain_damage(self, name: str) -> ConfigError:
        hint = "Restore it. Or remove the whole state directory, restart the router, and give all engines the new token."
        return ConfigError(f"{self.state.path / name} is missing or damaged", hint=hint)


def create_private_credentials(*roles: PeerRole) -> IssuedCredentials:
    """Return credentials from a CA that no other process has."""
    return _create_credentials(Authority.create(), "from this process's own CA", roles)


def _create_credentials(authority: Authority, origin: str, roles: Sequence[PeerRole]) -> IssuedCredentials:
    pair = authority.create_pair(f"kvferry-{roles[0].value}", [role.dns_name for role in roles], CA_LIFETIME)
    return IssuedCredentials(origin, authority.pem, pair, roles[0])
