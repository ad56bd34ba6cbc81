"""Carries out the decisions of the state machine for grants, which are peers' time-limited rights to write given blocks.

It opens and closes memory for peers' writes, and keeps a failed grant's blocks in quarantine until no write can land.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from random import Random

from kvferry.clock import Clock
from kvferry.common import logs
from kvferry.common.bounded import BoundedDict
from kvferry.errors import ChecksumMismatchError, KvferryError, StaleGrantError
from kvferry.handoff import Grant
from kvferry.kvstore.pool import BlockPool
from kvferry.layout import Layout
from kvferry.transfer.grants import CheckPages, CloseWindow, Command, Completed, Failed, GrantTable, OpenWindow
from kvferry.transfer.integrity.checksummer import Checks, ChecksumCallback, RunningChecksums, begin_checksums
from kvferry.transfer.integrity.checksums import narrow_target
from kvferry.transfer.receive.windows import WindowOpener, Windows
from kvferry.types import Epoch, GrantId, OwnerId, decode_owner

log = logging.getLogger(__name__)

# Number of failed incoming transfers whose errors are kept for callers that await them late.
_MAX_FAILURES = 1024


@dataclass(frozen=True, slots=True)
class _Quarantine:
    blocks: int
    why: KvferryError
    since: float
    grant: GrantId | None


class Quarantines:
    """Tracks and logs quarantined blocks, which cannot be reused yet because another process may still access them.

    Use it under the block store's lock. Most quarantines end before that lock is released, because no write was in flight. Those
    are not logged.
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
        log.info("blocks left quarantine: %s", logs.shown(owner=owner, blocks=ended.blocks, seconds=seconds, why=ended.why))

    def log_new(self) -> None:
        """Log the blocks that were withheld from reuse (quarantined) since the last call, unless they are free again."""
        for owner in self._unlogged:
            entered = self._all[owner]
            log.info("blocks entered quarantine: %s", logs.shown(owner=owner, blocks=entered.blocks, why=entered.why))
        self._unlogged.clear()

    def grant_of(self, owner: OwnerId) -> GrantId | None:
        """Return the ID of the incoming transfer that may still write to the blocks of the request ``owner``, or None."""
        entered = self._all.get(owner)
        return entered.grant if entered else None


class GrantNumbers:
    """Generates the ID and epoch that identify each incoming transfer (grant).

    Both start at random, so that a late write that was meant for an earlier sidecar process is unlikely to match.
    """

    def __init__(self, random: Random) -> None:
        self._grant = random.getrandbits(63)
        self._epoch = random.getrandbits(31)

    def next(self) -> tuple[GrantId, Epoch]:
        self._grant += 1
        self._epoch = (self._epoch + 1) % (1 << 32)
        return GrantId(self._grant), Epoch(self._epoch)


@dataclass(slots=True)
class GrantLedger:
    """Reserves and frees the blocks of incoming transfers, and controls when peers may write to them.

    Each transfer has a *grant*: a peer's time-limited right to write given blocks. Use this class under the block store's lock.

    Attributes:
        on_checked: Called outside the lock with the checksums of a grant's received pages.
        unadopted: Maps a request to its grant until the engine's worker takes over the blocks.
        failures: The errors of recently failed grants.
        running: The checksums that are being computed as pages arrive, by grant and sending rank.
        due: The checksum computations that the block store must finish once it has released its lock.
    """

    layout: Layout
    pool: BlockPool
    grants: GrantTable
    numbers: GrantNumbers
    clock: Clock
    windows: Windows
    region: int
    checks: Checks | None
    on_checked: Callable[[Grant, Layout | None, Sequence[int]], None]
    unadopted: dict[OwnerId, Grant] = field(default_factory=dict)
    failures: dict[GrantId, KvferryError] = field(default_factory=lambda: BoundedDict(_MAX_FAILURES))
    quarantines: Quarantines = field(default_factory=Quarantines)
    running: dict[GrantId, dict[Layout | None, RunningChecksums | None]] = field(default_factory=dict)
    due: list[tuple[RunningChecksums, ChecksumCallback]] = field(default_factory=list)
    opener: WindowOpener = field(init=False)

    def __post_init__(self) -> None:
        self.opener = WindowOpener(self.layout, self.region)

    def open(self, grant: Grant, deadline: float) -> list[GrantId]:
        """Let a peer write KV to blocks that are already allocated to the request. The result is that of :meth:`apply`."""
        owner = decode_owner(grant.request)
        commands = self.grants.open(grant, owner, deadline)
        self.unadopted[owner] = grant
        return self.apply(commands)

    def enter_quarantine(self, owner: OwnerId, why: KvferryError, grant: GrantId | None = None) -> None:
        self.pool.quarantine(owner)
        self.quarantines.enter(owner, len(self.pool.blocks_of(owner)), why, self.clock.now(), grant)

    def leave_quarantine(self, owner: OwnerId) -> None:
        self.pool.release_quarantine(owner)
        self.quarantines.leave(owner, self.clock.now())

    def apply(self, commands: Iterable[Command]) -> list[GrantId]:
        """Carry out the actions that the state machine for incoming transfers has returned.

        Return the IDs of the transfers whose state has changed. The caller must wake the tasks that wait for them, but only after
        it has released the block store's lock.
        """
        changed = self._execute(commands)
        self.quarantines.log_new()
        return changed

    def _execute(self, commands: Iterable[Command]) -> list[GrantId]:
        """Run the commands of the state machine for incoming transfers, such as opening or closing memory for a peer's writes.

        Return the IDs of the transfers whose state has changed. A failed transfer's blocks are kept from reuse until no write can
        reach them.
        """
        changed = []
        for command in commands:
            if isinstance(command, OpenWindow):
                self.opener.open(self.windows, command.grant)
            elif isinstance(command, CloseWindow):
                if self.windows.close_window(command.grant.grant):
                    changed += self._execute(self.grants.quiet(command.grant.grant, command.grant.epoch))
            elif isinstance(command, (Completed, Failed)):
                self.running.pop(command.grant.grant, None)
                changed.append(command.grant.grant)
                if isinstance(command, Failed):
                    self._fail(command.grant, command.error)
            elif isinstance(command, CheckPages):
                self._check_pages(command.grant, command.source)
            else:
                changed += filter(None, [self.quarantines.grant_of(command.owner)])
                self.leave_quarantine(command.owner)
        return changed

    def advance_checksums(self, number: GrantId, source: Layout | None, *, wrote_all_layers: bool = False) -> None:
        """Start computing checksums of the layers or blocks that have fully arrived for the incoming transfer ``number``."""
        if not wrote_all_layers and (progress := self.grants.find_progress(number, source)):
            grant, num_layers = progress
            if running := self._get_running(grant, source):
                running.advance(num_layers)
        elif progress := self.grants.find_token_progress(number, source):
            grant, end_token = progress
            if running := self._get_running(grant, source):
                running.advance_tokens(end_token)

    def _get_running(self, grant: Grant, source: Layout | None) -> RunningChecksums | None:
        """Return the object that checksums an incoming transfer's pages as they arrive, creating it on first use.

        There is one for each sending rank, which is identified by its KV layout ``source``. Return None if the checksums cannot
        be computed incrementally.
        """
        writers = self.running.setdefault(grant.grant, {})
        if source not in writers:
            writers[source] = begin_checksums(self.checks, self.layout, grant.blocks, narrow_target(self.layout, source), grant)
        return writers[source]

    def _check_pages(self, grant: Grant, source: Layout | None) -> None:
        """Schedule the checksums of the pages received from one sending rank. The callback ``on_checked`` gets the result."""
        assert self.checks is not None  # noqa: S101 - otherwise no grant requests checksums
        on_done = partial(self.on_checked, grant, source)
        if running := self._get_running(grant, source):
            self.due.append((running, on_done))
        else:
            self.checks.start(grant.blocks, narrow_target(self.layout, source), grant, on_done)

    def _fail(self, grant: Grant, reason: KvferryError) -> None:
        owner = decode_owner(grant.request)
        error = self.failures[grant.grant] = reason.after(self.clock.now() - self.pool.held_since(owner))
        del self.unadopted[owner]
        self.enter_quarantine(owner, error, grant.grant)
        level = logging.WARNING if isinstance(error, ChecksumMismatchError) else logging.INFO
        log.log(level, "grant failed: %s", logs.shown(request=grant.request, grant=grant.grant, error=error))

    def require_adopted(self, owner: OwnerId) -> None:
        if owner in self.unadopted:
            raise StaleGrantError(f"{owner} cannot use its blocks yet", why="its grant has not been awaited")
