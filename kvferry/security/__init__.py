"""Mutual TLS between kvferry processes: roles, credentials that reload, and warnings about plaintext.

See docs/deploy/production.md#joining-with-a-token.

A *role* is what a certificate allows its holder to do. Read ``roles.py`` first, and then ``credentials.py``.
``members.py`` chooses a process's credentials.
A router's ``issuer.py`` hands out the certificates that sidecars request in ``joining.py``.
"""

from kvferry.security.credentials import Credentials, CredentialSource, configure, get_credentials
from kvferry.security.exposure import is_loopback, list_warnings
from kvferry.security.roles import PeerRole

__all__ = [
    "CredentialSource",
    "Credentials",
    "PeerRole",
    "configure",
    "get_credentials",
    "is_loopback",
    "list_warnings",
]
