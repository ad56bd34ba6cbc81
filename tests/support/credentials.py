"""The credentials of the tests' own process.

kvferry's commands use mTLS by default. Sidecars and routers that a test runs in its own process have that process's credentials.
"""

import contextlib
from collections.abc import Iterator

from kvferry.security import PeerRole, credentials
from kvferry.security.members import use_local_credentials


def join_local_fleet() -> None:
    """Let this process act in every role among the processes that it starts. Call this before it opens a port or a channel."""
    use_local_credentials(*PeerRole)


@contextlib.contextmanager
def restoring_credentials() -> Iterator[None]:
    previous = credentials.get_credentials()
    try:
        yield
    finally:
        credentials.install(previous)
