"""Keeps the directory informed: renews a node's entry, which expires after TTL_SECONDS, and reports its cached blocks."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Protocol, cast

from kvferry.common.backoff import double_delay
from kvferry.common.protocol.extra_keys import may_have_extras
from kvferry.common.supervisor import essential, restarting
from kvferry.common.waiting import wait_for_event
from kvferry.errors import KvferryError, OverloadedError, Reason
from kvferry.keys import KEY_BYTES, NAMED_SALT, BlockKey, Fingerprint
from kvferry.kvstore.daemon.blocks.pending_writes import PendingWrites, Write
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.directory import Directory, EmbeddedDirectory
from kvferry.kvstore.directory.contents import Contents
from kvferry.kvstore.directory.coverage import Coverage
from kvferry.kvstore.directory.sparse_contents import SparseContents
from kvferry.kvstore.disk.tiers import Tiers
from kvferry.kvstore.order.loans import LOAN_SECONDS
from kvferry.node import NodeInfo
from kvferry.types import NodeAddress

log = logging.getLogger(__name__)

ANNOUNCE_SECONDS = 2.0
TTL_SECONDS = 5.0
_FIRST_RETRY_SECONDS = 0.1
_WITHDRAW_SECONDS = 0.5

CHECK_SECONDS = 10.0
"""The interval at which a digest of the pool's block keys is compared with the directory's, even if no block has changed."""

# The longest time for which a change stays unreported. Only a write is reported sooner.
_REPORT_SECONDS = 1.0
# A write is reported at once, as long as the pool's reports are _SPACING_SECONDS apart on average. They may run ahead of that
# rate by _BURST_SECONDS. A busy pool thus batches its writes, and more so if the directory responds slowly. Unless it does,
# the prompt of a request that has already ended is exempt, which costs at most one report for each very short response.
_SPACING_SECONDS = 0.1
_SPACING_PER_LATENCY = 10
_BURST_SECONDS = 2.0
# A step reports this many unfinished writes, with the last keys of each. Those include anchors, and so lead a reader here.
_WRITES_PER_STEP = 8
_KEYS_PER_WRITE = 256
# Without --directory, a sidecar uses an in-process directory. If a pool's disk has more slots than this, the pool reports only
# its blocks in memory to it. Listing the disk would take more memory than the disk's own index does, and would help only the same
# sidecar's other pools.
_MAX_SLOTS_IN_OWN_DIRECTORY = 1 << 18
_MAX_BLOCKS_WITHOUT_READER = 1 << 16
# After the directory loses its data, all sidecars report their blocks at once, and lookups and announcements could queue behind
# those reports. So after a large report that took `latency` seconds, a sidecar pauses for latency**2 / _BUSY_LATENCY_SECONDS. The
# pause is short while the directory responds quickly, and grows steeply as it becomes overloaded.
_BUSY_LATENCY_SECONDS = 0.05
_MIN_PACED_KEYS = 512
_MIN_PAUSE_SECONDS = 0.001
_MAX_PAUSE_SECONDS = 10.0
_MAX_BACKLOG_KEYS = 2048  # With more unreported keys than this, the directory does not count as having the pool's values.


class ListedValues(Protocol):
    """What a pool knows about its marker key, which tells other sidecars that the directory has all of its values."""

    def choose_listed_key(self) -> BlockKey | None: ...
    def has_lent_any(self, keys: Sequence[BlockKey]) -> bool: ...


class Announcer:
    """Sends a pool's entry, which ``describe`` returns, to the directory periodically and whenever ``changed`` is set.

    An unreachable directory is logged once and retried indefinitely. Serving does not depend on it.
    """

    def __init__(self, directory: Directory, describe: Callable[[], NodeInfo], changed: asyncio.Event | None = None) -> None:
        self._directory = directory
        self._describe = describe
        self._changed = changed or asyncio.Event()

    @essential("the sidecar's announcements")
    async def run(self) -> None:
        """Renew the node's directory entry until cancelled."""
        pause = ANNOUNCE_SECONDS
        failing = False
        causes: set[tuple[Reason, str]] = set()
        while True:
            self._changed.clear()
            try:
                await self._directory.announce(self._describe(), TTL_SECONDS)
            except KvferryError as error:
                # A router that returns with another CA fails differently from one that is down, so each cause is logged.
                if (error.reason, error.hint) not in causes:
                    causes.add((error.reason, error.hint))
                    log.warning("cannot announce this node, retrying: %s", error)
                pause = double_delay(pause if failing else 0, _FIRST_RETRY_SECONDS, ANNOUNCE_SECONDS)
                failing = True
            else:
                if failing:
                    log.info("announced again")
                pause = self._choose_interval()
                failing = False
                causes.clear()
            await wait_for_event(self._changed, pause)

    def _choose_interval(self) -> float:
        """Return the seconds until the pool's directory entry is next renewed.

        If the directory client batches renewals, they are aligned to the clock, so that all pools of the sidecar share one batch.
        """
        if not getattr(self._directory, "batches_announcements", False):
            return ANNOUNCE_SECONDS
        return ANNOUNCE_SECONDS - asyncio.get_running_loop().time() % ANNOUNCE_SECONDS

    async def withdraw(self) -> None:
        """Remove the node's entry. If the directory is unreachable, the entry expires instead."""
        try:
            async with asyncio.timeout(_WITHDRAW_SECONDS):
                await self._directory.withdraw(self._describe().address)
        except (KvferryError, TimeoutError) as error:
            log.info("cannot withdraw the directory entry, which will expire: %s", error)


class Reporter:
    """Reports a pool's stored blocks to the directory. ``content()`` returns them, or None until a worker has set the pool up.

    An unreachable directory is logged once and retried indefinitely. All blocks are reported again if the pool changes its model
    or layout, if the directory's digest of the pool's keys differs from the local one, or if it needs more or fewer keys.

    The blocks of ``pending_writes`` are reported while they are still being copied, and withdrawn if the write fails.
    """

    def __init__(
        self,
        directory: Directory,
        address: NodeAddress,
        content: Callable[[], Store | Tiers | None],
        pending_writes: PendingWrites | None = None,
        values: ListedValues | None = None,
    ) -> None:
        self._values = values
        self._caught_up: Contents | SparseContents | None = None  # The contents, while the directory keeps up with them.
        self._unmarked_until = float("-inf")
        self._directory = directory
        self._address = address
        self._content = content
        self._pending_writes = pending_writes or PendingWrites(len)
        self._expected: dict[Write, Sequence[BlockKey]] = {}  # The keys that were reported for each unfinished write.
        self._followed: Store | Tiers | None = None
        self._contents: Contents | SparseContents | None = None
        self._coverage = Coverage()
        self._is_failing = False
        self._num_joins = 0
        # The earliest time for the next report to the directory. The pool's bounded logs of stored and evicted blocks are still
        # read before then, or they would overflow.
        self._report_at = 0.0
        self._wake_at = float("-inf")  # The earliest time at which a write ends the pause between steps.
        self._is_slow = False  # Whether the directory's latency has lengthened that pause.
        self._check_at = 0.0
        self._mismatch_at = float("-inf")

    def explain(self) -> str:
        """Return why the directory lacks some of the pool's blocks, or an empty string. Call this on the event loop."""
        return self._coverage.explain(asyncio.get_running_loop().time())

    def note_write(self, key_salt: str, fingerprint: Fingerprint) -> None:
        """Note how a client derives its keys. Those of named blocks need not form prefixes, except that SGLang's do."""
        if key_salt.startswith(NAMED_SALT) and not may_have_extras(fingerprint):
            self._coverage.has_unrelated_keys = True

    @restarting("the reporting of stored blocks")
    async def run(self) -> None:
        """Report the pool's stored blocks to the directory until cancelled."""
        self._contents = None  # After an error, the blocks are listed again.
        while True:
            self._pending_writes.begin_report()
            seconds = await self._work()
            await self._pause(seconds)

    async def _pause(self, seconds: float) -> None:
        """Sleep for ``seconds``, or until a write should be reported."""
        now = asyncio.get_running_loop().time
        until = now() + seconds
        spacing = min(seconds, max(0.0, self._wake_at - now()))
        if spacing and not self._is_slow:
            await wait_for_event(self._pending_writes.overdue, spacing)
        else:
            await asyncio.sleep(spacing)
        if now() >= until or not await wait_for_event(self._pending_writes.changed, until - now()):
            return
        if isinstance(self._directory, EmbeddedDirectory) and not await self._has_reader():
            await asyncio.sleep(until - now())

    async def _work(self) -> float:
        """Do one short step of reading the pool's changes or reporting them, and return the seconds until the next step."""
        now = asyncio.get_running_loop().time
        if (contents := await self._open_contents()) is None:
            return _REPORT_SECONDS
        if isinstance(contents, SparseContents) and self._coverage.may_retry(now()):
            contents.selection.is_restricted = False
        if contents.has_work:
            contents.step()
        self._follow_writes(contents)
        self._update_marker(contents)
        # If this sidecar had to register with the cluster directory again, the directory may have lost its list of this sidecar's
        # blocks. Send a report now: the response has a hash of that list, which reveals a loss. Only the Redis directory's client
        # has the registration counter ``num_joins``.
        if (num_joins := getattr(self._directory, "num_joins", 0)) != self._num_joins:
            self._num_joins = num_joins
            self._check_at = now()
        is_due = self._is_failing or now() >= self._check_at or not contents.inventory.is_reported
        # If store and evict events are still unprocessed, the next step runs without a pause. Check that before sending the
        # report. A busy pool produces new events during every report, so checking afterwards would send reports back to back
        # instead of batching them at the normal interval.
        is_behind = contents.has_work
        if is_due and now() >= self._report_at and not contents.is_in_doubt:
            await asyncio.sleep(0)
            pause = await self._report(contents)
            self._report_at = now() + pause
            self._check_at = now() + CHECK_SECONDS
        if self._contents is contents:
            if is_behind:
                return 0.0
            if _is_complete(contents):
                self._caught_up = contents
            self._update_marker(contents)
            if contents.inventory.is_reported and not contents.is_listing:
                return _REPORT_SECONDS
        return min(_REPORT_SECONDS, max(_MIN_PAUSE_SECONDS, self._report_at - now())) if self._report_at > now() else 0.0

    def _update_marker(self, contents: Contents | SparseContents) -> None:
        """Report the marker key only while a lookup leads to every value of the pool, and to every copy that it has just lent."""
        inventory = contents.inventory
        if self._is_failing or _withholds_keys(contents) or inventory.num_unreported > _MAX_BACKLOG_KEYS:
            self._caught_up = None
        is_listed = self._caught_up is contents and asyncio.get_running_loop().time() >= self._unmarked_until
        inventory.marker = self._values.choose_listed_key() if self._values and is_listed else None

    def _follow_writes(self, contents: Contents | SparseContents) -> None:
        """Queue the keys of the writes that have begun, and check those of the writes that have ended."""
        copying = dict.fromkeys(self._pending_writes.list_copying())
        for write in [each for each in self._expected if each not in copying]:
            contents.verify(self._expected.pop(write))
        begun = [each for each in copying if each not in self._expected]
        for write in begun[-_WRITES_PER_STEP:]:
            first = max(write.num_cached, len(write.keys) - _KEYS_PER_WRITE)
            keys = write.keys[first:]
            # A seal refuses malformed keys. One of them would make the directory reject the whole report.
            self._expected[write] = keys if set(map(len, keys)) == {KEY_BYTES} else ()
            contents.expect(self._expected[write], write.keys[first - 1] if first else None)

    async def _open_contents(self) -> Contents | SparseContents | None:
        if (content := self._content()) is None:
            return None
        pool = cast("Store", content.pool) if isinstance(content, Tiers) else content
        blocks = pool.allocator if isinstance(pool, Store) else pool
        if isinstance(self._directory, EmbeddedDirectory):
            if isinstance(content, Tiers) and len(content.disk.slots) > _MAX_SLOTS_IN_OWN_DIRECTORY:
                content = pool
            capacity = pool.layout.blocks if isinstance(pool, Store) else len(blocks.slots)  # A store may still be growing.
            is_new_and_large = self._followed is None and capacity > _MAX_BLOCKS_WITHOUT_READER
            if is_new_and_large and not await self._has_reader():
                return None
        is_sparse = self._coverage.is_sparse(asyncio.get_running_loop().time())
        if content is not self._followed or not isinstance(self._contents, SparseContents if is_sparse else Contents):
            self._followed = content
            disk = content.disk if isinstance(content, Tiers) else None
            if is_sparse:
                self._contents = SparseContents(self._address, pool, blocks, disk)
            else:
                self._contents = Contents(self._address, pool, disk)
        return self._contents

    async def _has_reader(self) -> bool:
        return any(node.worker and node.address != self._address for node in await self._directory.nodes())

    async def _report(self, contents: Contents | SparseContents) -> float:
        """Send the directory one report of stored and evicted blocks, and return the seconds until another may follow."""
        now = asyncio.get_running_loop().time
        report = contents.inventory.report()
        # Without the key, a delete would no longer ask this pool who has copied that value.
        if self._values is not None and report.removed and self._values.has_lent_any(report.removed):
            self._unmarked_until = now() + LOAN_SECONDS
            self._update_marker(contents)
            report = contents.inventory.report()
        started = now()
        try:
            digest = await self._directory.report(report)
        except KvferryError as error:
            if not self._is_failing:
                log.warning("cannot report the block inventory, retrying: %s", error)
            self._is_failing = True
            if isinstance(error, OverloadedError):
                return self._make_room(contents, error)
            self._coverage.note_failure(f"reports to the directory fail: {error}", now())
            return _REPORT_SECONDS
        latency = now() - started
        spacing = min(max(_SPACING_SECONDS, _SPACING_PER_LATENCY * latency), _REPORT_SECONDS)
        self._is_slow = spacing > _SPACING_SECONDS
        self._wake_at = min(max(self._wake_at, now() - _BURST_SECONDS), now()) + spacing
        if self._is_failing:
            log.info("inventory reporting resumed")
        self._is_failing = False
        if contents.inventory.confirm(report, digest):
            if now() - self._mismatch_at >= CHECK_SECONDS or _is_complete(contents):
                self._coverage.note_success(now(), is_complete=_is_complete(contents))
        else:
            self._contents = None
            is_repeat = now() - self._mismatch_at < CHECK_SECONDS
            self._mismatch_at = now()
            if is_repeat:
                self._coverage.note_failure("the directory keeps losing the blocks that are reported to it", now())
            # The directory's digest of this pool's keys is wrong, so all keys must be resent. A directory that does not list this
            # node ignores every resend, so pause to avoid a busy loop. Pause if a resend fails at its first report (report.anew),
            # and also if mismatches repeat, because an empty first report matches even when it is ignored.
            if report.anew or is_repeat:
                return _REPORT_SECONDS
        if len(report.stored) + len(report.removed) < _MIN_PACED_KEYS:
            return 0.0
        return await self._choose_pause(latency, (report.stored or report.removed)[0])

    def _make_room(self, contents: Contents | SparseContents, error: OverloadedError) -> float:
        """Report less to a directory that is full, and return the seconds until the next report."""
        now = asyncio.get_running_loop().time()
        self._coverage.note_refusal(str(error), now)
        if isinstance(contents, SparseContents):
            contents.selection.make_room()
        return _REPORT_SECONDS if self._coverage.is_sparse(now) else CHECK_SECONDS

    async def _choose_pause(self, latency: float, key: BlockKey) -> float:
        """Return the seconds to pause after a large report that took ``latency`` seconds.

        Peers cannot find new blocks during a pause. Before a long one, a lookup of ``key`` therefore checks that the directory
        is busy, because this process may just have waited for a CPU.
        """
        now = asyncio.get_running_loop().time
        if latency**2 / _BUSY_LATENCY_SECONDS > _REPORT_SECONDS:
            started = now()
            with suppress(KvferryError):
                await self._directory.locate((key,))
                latency = min(latency, now() - started)
        return min(latency**2 / _BUSY_LATENCY_SECONDS, _MAX_PAUSE_SECONDS)


def _is_complete(contents: Contents | SparseContents) -> bool:
    """Return whether the directory has every key that was collected for it, apart from the latest changes."""
    return not _withholds_keys(contents) and contents.inventory.is_reported


def _withholds_keys(contents: Contents | SparseContents) -> bool:
    """Return whether some stored blocks are not even queued for a report."""
    return contents.is_listing or (isinstance(contents, SparseContents) and bool(contents.selection.num_withheld))
