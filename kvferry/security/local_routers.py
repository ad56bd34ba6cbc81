"""Lets commands find the routers that run on their host, so that they send the admin key to no other server.

A router holds a lock on its record while it runs. After it has exited, another user could listen on its port.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Iterator, Sequence
from urllib.parse import urlsplit

import msgspec

from kvferry.errors import ConfigError
from kvferry.security.state import StateDirectory


class LocalRouter(msgspec.Struct, frozen=True):
    """A running router.

    Attributes:
        url: Reaches the router from its own host.
        hosts: The names and addresses by which a user on that host may mean it.
        network: Identifies its host and network namespace, because others may share the directory.
        takes_admin_key: Whether its admin key is the one in the directory.
        uses_ca: Whether its sidecars have certificates from the directory's CA.
    """

    url: str
    hosts: tuple[str, ...]
    network: str
    takes_admin_key: bool
    uses_ca: bool

    def is_named_by(self, url: str) -> bool:
        given = urlsplit(url)
        is_same_server = given.hostname in self.hosts and given.port == urlsplit(self.url).port
        return is_same_server and given.scheme == "http" and not given.path


def identify_network() -> str:
    """Return a name for this network namespace that no other has while it exists."""
    with open("/proc/sys/kernel/random/boot_id") as boot_id:  # noqa: PTH123
        return f"{boot_id.read().strip()}-{os.stat('/proc/self/ns/net').st_ino}"  # noqa: PTH116


@contextlib.contextmanager
def publish_router(state: StateDirectory, router: LocalRouter) -> Iterator[None]:
    """List ``router`` within this context. Raises ConfigError if the directory is not writable."""
    path = state.path / f"router-{router.network}-{urlsplit(router.url).netloc}.json"
    with contextlib.ExitStack() as stack:
        with state.drafting() as drafts:
            file = stack.enter_context((drafts / path.name).open("wb", buffering=0))
            os.fchmod(file.fileno(), 0o600)
            fcntl.flock(file, fcntl.LOCK_EX)
            file.write(msgspec.json.encode(router))
            (drafts / path.name).replace(path)
        yield
        with contextlib.suppress(OSError):
            if os.path.samestat(path.stat(), os.fstat(file.fileno())):  # A successor may already have taken the port.
                path.unlink()


def list_routers(state: StateDirectory) -> list[LocalRouter]:
    """Return this user's running routers in this network namespace."""
    routers = []
    for path in state.path.glob(f"router-{identify_network()}-*.json"):
        with contextlib.suppress(OSError, ConfigError, msgspec.DecodeError), path.open("rb") as file:
            state.require_own(file.fileno())
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                routers.append(msgspec.json.decode(file.read(), type=LocalRouter))
    return routers


def choose_router(routers: Sequence[LocalRouter], url: str, *, is_default: bool) -> LocalRouter | None:
    """Return the router that ``url`` names. If the user has not chosen the URL, a host's only router will do."""
    for router in routers:
        if router.is_named_by(url):
            return router
    return routers[0] if is_default and len(routers) == 1 else None
