"""Records and logs why and for how long blocks are in quarantine."""

from __future__ import annotations

import logging
from dataclasses import dataclass

from kvferry.errors import KvferryError
from kvferry.logs import shown
from kvferry.types import GrantId, OwnerId

__all__ = ["Quarantines"]

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Quarantine:
    blocks: int
    why: KvferryError
    since: float
    grant: GrantId | None


class Quarantines:
    """The quarantine records of one store, by owner. Use it under the store's lock.

    Most quarantines end within the same locked section because no write was in flight. Those are not logged.
    """

    def __init__(self) -> None:
        self._all: dict[OwnerId, _Quarantine] = {}
        self._unlogged: list[OwnerId] = []

    def enter(self, owner: OwnerId, blocks: int, why: KvferryError, now: float, grant: GrantId | None = None) -> None:
        self._all[owner] = _Quarantine(blocks, why, now, grant)
        self._unlogged.append(owner)

    def leave(self, owner: OwnerId, now: float) -> None:
        ended = self._all.pop(owner)
        if owner in self._unlogged:
            self._unlogged.remove(owner)
            return
        seconds = f"{now - ended.since:.3f}"
        log.info("blocks left quarantine: %s", shown(owner=owner, blocks=ended.blocks, seconds=seconds, why=ended.why))

    def tell(self) -> None:
        """Log the new quarantines that are still in effect."""
        for owner in self._unlogged:
            entered = self._all[owner]
            log.info("blocks entered quarantine: %s", shown(owner=owner, blocks=entered.blocks, why=entered.why))
        self._unlogged.clear()

    def grant_of(self, owner: OwnerId) -> GrantId | None:
        """Return the grant under which a peer may still write the owner's blocks, if any."""
        entered = self._all.get(owner)
        return entered.grant if entered else None
