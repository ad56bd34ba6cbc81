"""Bugs that the simulation must find. Each one replaces a piece of the product, which is named so that a release can run too."""

from __future__ import annotations

import asyncio
import pkgutil
from collections.abc import Callable
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from typing import NamedTuple
from unittest import mock


class Planted(NamedTuple):
    """``replacement`` gets the original function before its arguments. ``symptom`` matches the violation that it causes."""

    target: str
    replacement: Callable
    symptom: str


PLANTED = {}
# The change log hides these bugs until it overflows, which it does only in fleets. It is therefore turned off with them.
_HIDDEN_BY_THE_LOG = ("failed_drive_keeps_the_old_value", "readers_overtake_a_deletion")


@contextmanager
def plant(name):
    """Give the product this bug within the context."""
    target, replacement, _ = PLANTED[name]
    owner, _, attribute = f"kvferry.{target}".rpartition(".")
    original = getattr(found := pkgutil.resolve_name(owner), attribute)
    with (
        mock.patch.object(found, attribute, lambda *arguments, **named: replacement(original, *arguments, **named)),
        mock.patch("kvferry.kvstore.daemon.order.state.Order.record") if name in _HIDDEN_BY_THE_LOG else nullcontext(),
    ):
        yield


def _replaces(target, symptom):
    def register(replacement):
        PLANTED[replacement.__name__] = Planted(target, replacement, symptom)
        return replacement

    return register


@_replaces("kvstore.daemon.blocks.mappings.Mappings.is_mapped", "(wrong|foreign) bytes")
def no_quarantine_for_frozen_clients(*_):
    return False


@_replaces("kvstore.pool.allocator.BlockPool._count_leased", "needless error")
def lease_cannot_be_extended(*_):
    return 0


@_replaces("kvstore.daemon.blocks.store.Store.lift_fence", "leak|needless error")
def quarantine_never_ends(*_):
    pass


@_replaces("kvstore.daemon.cache.joint_writes.JointWrites.forget", "wrong bytes")
def aborted_part_counts_as_written(_, writes, writer):
    writes.commit(writer)


@_replaces("kvstore.daemon.cache.joint_writes.JointWrites._expire", "leak")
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


@_replaces("kvstore.daemon.cache.deleter.Deleter.is_being_deleted", "starved put")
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


@_replaces("kvstore.daemon.blocks.store.Store._require_grown", "needless eviction")
def growing_store_evicts(*_):
    pass


@_replaces("kvstore.daemon.blocks.store.Store.grow", "unbacked memory|wrong bytes")
def block_is_usable_before_it_has_memory(grow, store, num_usable, *, is_growing):
    grow(store, min(num_usable + 1, store.layout.blocks), is_growing=is_growing)


# The scenario in which to look for each bug. The bugs above need the faults of one host, and those below the default mix.
SCENARIO_OF_BUG = dict.fromkeys(PLANTED, "host")
SCENARIO_OF_BUG["aborted_part_counts_as_written"] = "joint"
SCENARIO_OF_BUG["joint_write_waits_for_ever"] = "joint"
SCENARIO_OF_BUG["holder_lends_after_missing_changes"] = "absence"
SCENARIO_OF_BUG["sidecar_serves_before_it_catches_up"] = "absence"
SCENARIO_OF_BUG["changes_do_not_wait_for_holders"] = "last_changes"
SCENARIO_OF_BUG["lender_forgets_its_borrowers"] = "last_changes"
SCENARIO_OF_BUG["restarted_directory_is_trusted"] = "last_changes"
SCENARIO_OF_BUG["tails_are_not_uploaded"] = "hybrid"
SCENARIO_OF_BUG["only_full_runs_are_uploaded"] = "hybrid"
SCENARIO_OF_BUG["eviction_leaves_tails_in_the_bucket"] = "hybrid"


@_replaces("kvstore.daemon.tiers.objects.ObjectTier.note_tail", "needless miss")
def tails_are_not_uploaded(*_):
    pass


@_replaces("kvstore.daemon.tiers.pending_runs.PendingRuns._read_run", "needless miss")
def only_full_runs_are_uploaded(read_run, pending, end):
    run = read_run(pending, end)
    return run if run and len(run) == 8 else None


@_replaces("kvstore.objects.search.BucketSearch.list_dependents", "erased bytes")
async def eviction_leaves_tails_in_the_bucket(list_dependents, search, key):
    return [each for each in await list_dependents(search, key) if ".tail" not in each.name]


@_replaces("kvstore.daemon.order.gate.Gate.record_deletes", "stale value")
def delete_is_local(*_):
    pass


@_replaces("kvstore.daemon.order.holders.Holders.tell", "stale value.*at its return")
async def changes_do_not_wait_for_holders(*_):
    return False


@_replaces("kvstore.order.loans.Loans.find_borrowers", "stale value.*at its return")
def lender_forgets_its_borrowers(*_):
    return set()


@_replaces("kvstore.daemon.order.peers.Peer.may_have_unlisted", "stale value.*at its return")
def restarted_directory_is_trusted(*_):
    return False


@_replaces("kvstore.daemon.order.gate.Gate.stamp_puts", "stale value|needless miss")
def only_the_first_put_of_a_batch_is_stamped(stamp_puts, gate, heads):
    return stamp_puts(gate, heads[:1])


@_replaces("kvstore.daemon.replication.puller._split_chains", "wrong bytes|needless")
def values_from_a_peer_swap_their_heads(split_chains, keys, heads):
    chains = split_chains(keys, heads)
    return {start: (keys[other], *chains[start][1:]) for start, other in zip(chains, reversed(chains), strict=True)}


@_replaces("kvstore.daemon.order.updates.parse_rows", r"stale value.*rule 2")
def peers_ignore_changes(parse_rows, _):
    return parse_rows(b"")


@_replaces("kvstore.daemon.order.state.Order.list_used_logs", "stale value")
def batch_ignores_the_change_logs(*_):
    return []


@_replaces("kvstore.daemon.order.gate.Gate.may_lend", "stale value")
def holder_lends_after_missing_changes(*_):
    return True


@_replaces("kvstore.order.gaps.PutLease.update", r"stale value.*rule 1")
def puts_need_no_lease(_, lease, *__, **___):
    lease.saved = 1 << 63


@_replaces("kvstore.order.stamps.FleetClock.observe", "stale|needless miss")
def stamps_follow_the_host_clock(*_):
    pass


@_replaces("kvstore.order.files.decode_records", r"stale value.*rule 1")
def restart_forgets_changes(decode_records, _):
    return decode_records(b"")


@_replaces("kvstore.order.files.SavedState.decode", "stale|erased bytes|needless miss")
def restart_forgets_floors(*_):
    return None


@_replaces("kvstore.daemon.order.exchange.Exchange.send_to", r"stale.*rule 3")
async def sidecar_serves_before_it_catches_up(send_to, exchange, peers, *, wants_news=False, **named):
    await send_to(exchange, () if wants_news else peers, **named)


@_replaces("kvstore.daemon.erasing.service.OrderService.erase", "needless miss")
def erase_covers_every_tenant(erase, service, request, call):
    return erase(service, replace(request, scope=replace(request.scope, tenant=None)), call)


@_replaces("kvstore.daemon.tiers.disk_sweep.OpenSweep._zero_free_slots", "erased bytes: a drive")
async def erased_slots_keep_their_bytes(*_):
    pass


@_replaces("kvstore.pool.allocator.BlockPool.list_unzeroed", "erased bytes: the arena")
def zeroing_skips_a_block_between_batches(list_unzeroed, pool, start, max_blocks):
    return list_unzeroed(pool, start + bool(start), max_blocks)


@_replaces("kvstore.pool.leftovers.Leftovers.add", "erased bytes: the arena")
def zeroing_forgets_earlier_formats(*_):
    pass


@_replaces("kvstore.disk.record_table.RecordTable.add", "erased bytes: a drive")
def reused_slot_counts_as_zeroed(add, table, record):
    was_zeroed = table._is_zeroed[record.slot]
    add(table, record)
    table._is_zeroed[record.slot] = was_zeroed


@_replaces("kvstore.daemon.tiers.unopened_disks.UnopenedDisks._sweep", "erased bytes: a drive")
async def erase_skips_closed_pools(*_):
    pass


@_replaces("kvstore.daemon.erasing.objects.BucketFloors._check_versions", "erased bytes.*after status 0")
async def erase_ignores_versions(check, floors, swept, errors):
    return set(swept)


@_replaces("kvstore.objects.sweep.BucketSweep._fail", "erased bytes.*after status 0")
def erase_forgets_objects_that_fail(*_):
    pass


@_replaces("kvstore.daemon.erasing.objects.BucketFloors._sweep", "erased bytes")
async def erase_skips_the_bucket(*_):
    pass


@_replaces("kvstore.daemon.replication.puller.Puller.name", "needless miss")
def pools_share_request_ids(_, puller, kind):
    return f"{kind}-{puller.state.address.incarnation}-{next(puller._numbers)}"


@_replaces("kvstore.daemon.membership.announcer.Reporter._report", "needless miss")
async def empty_directory_is_not_refilled(report, reporter, contents):
    return 0.0 if contents.inventory.is_reported else await report(reporter, contents)


@_replaces("kvstore.daemon.membership.announcer.Reporter._pause", "needless miss")
async def writes_wait_for_the_periodic_report(_, __, seconds):
    await asyncio.sleep(seconds)


@_replaces("kvstore.directory.selection.Selection.withdraw", "needless miss")
def full_directory_keeps_its_old_keys(withdraw, selection, _):
    withdraw(selection, 0)
    selection._num_to_withdraw = 0


@_replaces("kvstore.directory.coverage.Coverage.explain", "needless miss")
def full_directory_is_not_announced(*_):
    return ""


@_replaces("kvstore.daemon.replication.peer_reader.PeerReader._rank", "needless miss")
async def peer_keeps_its_old_format(rank, reader, ours, replicas, now):
    reader._refreshed_for.update(dict.fromkeys(reader._listing, now))
    return await rank(reader, ours, replicas, now)


@_replaces("kvstore.daemon.replication.migration.successors", "needless miss")
def drain_migrates_nothing(*_):
    return []


@_replaces("kvstore.daemon.replication.read_server.ReadServer._send_from_disk", "needless miss")
async def peers_cannot_read_the_disk(*_):
    return None
