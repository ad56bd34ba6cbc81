"""Bugs that the simulation must find. Each one replaces a piece of the product, which is named so that a release can run too."""

from __future__ import annotations

import pkgutil
from collections.abc import Callable
from typing import NamedTuple
from unittest import mock


class Planted(NamedTuple):
    """``replacement`` gets the original function before its arguments. ``symptom`` matches the violation that it causes."""

    target: str
    replacement: Callable
    symptom: str


PLANTED = {}


def plant(name):
    """Return a context in which the product has this bug."""
    target, replacement, _ = PLANTED[name]
    owner, _, attribute = f"kvferry.{target}".rpartition(".")
    original = getattr(found := pkgutil.resolve_name(owner), attribute)
    return mock.patch.object(found, attribute, lambda *arguments, **named: replacement(original, *arguments, **named))


def _replaces(target, symptom):
    def register(replacement):
        PLANTED[replacement.__name__] = Planted(target, replacement, symptom)
        return replacement

    return register


@_replaces("kvstore.daemon.pools.mappings.Mappings.is_mapped", "(wrong|foreign) bytes")
def no_quarantine_for_frozen_clients(*_):
    return False


@_replaces("kvstore.pool.prefixes.Prefixes.forget", "wrong bytes|needless error|(?s:.*)a segment must")
def segment_outlives_its_blocks(*_):
    pass


@_replaces("kvstore.pool.allocator.BlockPool._count_leased", "needless error")
def lease_cannot_be_extended(*_):
    return 0


@_replaces("kvstore.daemon.pools.store.Store.lift_fence", "leak|needless error")
def quarantine_never_ends(*_):
    pass


@_replaces("kvstore.daemon.pools.joint_writes.JointWrites.forget", "wrong bytes")
def aborted_part_counts_as_written(_, writes, writer):
    writes.commit(writer)


@_replaces("kvstore.daemon.pools.joint_writes.JointWrites._expire", "leak")
def joint_write_waits_for_ever(*_):
    pass


@_replaces("kvstore.daemon.tiers.disk_restore.Restore._load", "wrong bytes|needless error")
def no_checksum(load, *arguments):
    load(*arguments)
    return []


@_replaces("kvstore.daemon.tiers.disk.DiskTier.may_have", "stale value")
def failed_drive_keeps_the_old_value(*_):
    return False


@_replaces("kvstore.daemon.tiers.watched_drive.WatchedDrive.run", "needless miss")
def hung_drive_stalls_the_others(_, __, work, **___):
    return work()


@_replaces("kvstore.daemon.tiers.disk.DiskTier.flush", "not written: a clean stop")
async def no_flush(*_):
    pass


@_replaces("kvstore.disk.backlog.Backlog.hold_back_none", "not written: a clean stop")
def flush_skips_write_back(*_):
    pass


@_replaces("kvstore.daemon.tiers.disk_blocks.DiskBlocks._drop_corrupt", "not written|needless error")
async def corrupt_blocks_stay(*_):
    pass


@_replaces("kvstore.daemon.tiers.restorer.Restorer.acquire", "needless miss")
def lease_does_not_wait(acquire, *arguments, **named):
    return acquire(*arguments, **named | {"waits": False})


@_replaces("kvstore.daemon.pools.cache.CachePool.is_being_deleted", "starved put")
def readers_overtake_a_deletion(*_):
    return False


@_replaces("kvstore.daemon.tiers.disk_restore.Restore._load", "wrong bytes|needless error")
def restore_swaps_blocks(load, restore, batch):
    return load(restore, [(block, record) for (block, _), (_, record) in zip(batch, reversed(batch), strict=True)])


@_replaces("workers.client.operations.hash_heads", "wrong bytes")
def values_ignore_the_namespace(hash_heads, spec, _, keys):
    return hash_heads(spec, "", keys)


@_replaces("workers.session.holds.Hold.__exit__", "leak|needless error")
def reads_are_not_released(*_):
    pass


@_replaces("kvstore.daemon.tiers.disk_blocks.DiskBlocks._copy_out", "wrong bytes|not written")
def writer_copies_the_next_block(copy_out, blocks, placed):
    return copy_out(blocks, [(block ^ 1, record) for block, record in placed])
