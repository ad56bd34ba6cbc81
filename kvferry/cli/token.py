"""``kvferry token``: print or replace the token with which engines join a router's fleet."""

from __future__ import annotations

from kvferry.config.mtls import TokenConfig
from kvferry.security.issuer import Issuer
from kvferry.security.state import StateDirectory


def run(config: TokenConfig) -> int:
    """Print only the token, for use in scripts. Raises ConfigError if the state directory has none."""
    issuer = Issuer(StateDirectory.locate())
    if config.rotate:
        issuer.rotate()
    if config.retire:
        issuer.retire()
    print(issuer.build_token().encode())
    return 0
