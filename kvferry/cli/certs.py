"""``kvferry certs``: create or renew development certificates."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

from kvferry.common.printable import escape_unprintable
from kvferry.config.mtls import CertsConfig
from kvferry.errors import ConfigError
from kvferry.security import PeerRole
from kvferry.security.authority import Authority, read_hosts
from kvferry.security.credentials import CERT_FILE, KEY_FILE

_USERS = {
    PeerRole.ROUTER: "kvferry router",
    PeerRole.SIDECAR: "kvferry daemon and kvferry worker",
    PeerRole.ADMIN: "kvferry drain, blocks and doctor",
}
_LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")


def run(config: CertsConfig) -> int:
    """Write the certificates and print what each is for. Raises ConfigError if the directory is unusable."""
    root = config.output
    lifetime = timedelta(days=config.days)
    try:
        authority = open_authority(root)
        hosts = list(dict.fromkeys([*_LOCAL_HOSTS, *read_hosts(root / "server"), *config.hosts]))
        expires_at = authority.issue(root / "server", "kvferry-server", hosts, lifetime)
        for role in PeerRole:
            authority.issue(root / role.value, f"kvferry-{role.value}", [role.dns_name], lifetime)
    except OSError as error:
        raise ConfigError(f"cannot use {error.filename or root}", why=error.strerror or str(error)) from error
    purposes = {role.value: f"--mtls-dir of {users}" for role, users in _USERS.items()}
    purposes |= {"server": f"HTTPS and Redis on {', '.join(hosts)}", "ca": "the CA; keep it off the cluster"}
    print(f"Certificates valid until {expires_at:%Y-%m-%d}:")
    for name, purpose in purposes.items():
        print(escape_unprintable(f"  {root}/{name:<7}  {purpose}"))
    return 0


def open_authority(root: Path) -> Authority:
    """Return the CA under ``root``, which is created unless certificates of another CA are there."""
    directory = root / "ca"
    if (directory / KEY_FILE).exists() or (directory / CERT_FILE).exists():
        return Authority.load(directory)
    if any((root / name / KEY_FILE).exists() for name in ("server", *(role.value for role in PeerRole))):
        raise ConfigError(
            f"{root} has certificates but no CA",
            why="their peers would not trust replacements from a new CA",
            hint=f"Restore {directory}, or choose another directory.",
        )
    authority = Authority.create()
    authority.save(directory)
    return authority
