"""Replaced and deleted values stay gone in a fleet of real sidecars. `make sim-store` draws many more such cases."""

import asyncio
import errno
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest

from kvferry import errors
from kvferry.control import Acquire, Drain
from kvferry.kvstore.daemon.cache.value_reads import ValueReads
from kvferry.kvstore.daemon.erasing import service
from kvferry.kvstore.daemon.order.gate import Gate
from kvferry.kvstore.daemon.replication.read_server import ReadServer
from kvferry.kvstore.daemon.tiers.restorer import Restorer
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.kvstore.order.floors import Floor, Scope
from kvferry.kvstore.value_batches import DeleteValues
from kvferry.proto.codec import api, rpc
from tests.fakes import s3
from tests.kvstore.daemon.erasing import markers
from tests.workers.client.store.values import BLOCK, HOUR, SMALL, count_on_disk, make, skewed
from tests.workers.conftest import SPEC, random_kv, run, wait_until

OLD = make(2 * BLOCK, 1)
NEW = make(2 * BLOCK, 2)


def drain(sidecar):
    async def follow():
        async with rpc.connect(sidecar.node.control) as channel:
            return [step async for step in rpc.stream(channel, api.DRAIN, Drain(30), 60, "sidecar")]

    assert run(follow())[-1].done


def test_draining_a_sidecar_into_a_peer_keeps_the_newer_version_of_each_value(join, connect):
    with skewed(HOUR):
        leaving = join("a")
    staying = join("b")
    first = connect(None, leaving, **SMALL)
    with connect(None, staying, **SMALL) as second:
        first.put_value("newer on b", OLD)
        second.put_values(["newer on b", "newer on a"], [NEW, OLD])
    staying.stop()
    first.put_value("newer on a", NEW)
    staying.start()
    second = connect(None, staying, **SMALL)
    assert second.get_value("absent") is None
    drain(leaving)
    leaving.stop()
    assert second.get_values(["newer on b", "newer on a"]) == [NEW, NEW]


def test_value_overwritten_under_an_older_kvferry_release_is_still_readable_after_upgrading(join, connect, monkeypatch):
    sidecar = join("a")
    with connect(None, sidecar, **SMALL) as client:
        client.put_value("key", OLD)
        for method in ("stamp_puts", "record_deletes"):
            monkeypatch.setattr(f"kvferry.kvstore.daemon.order.gate.Gate.{method}", lambda *_: None)
        with monkeypatch.context() as patch:
            patch.setattr("kvferry.kvstore.daemon.order.gate.Gate.is_dead", lambda *_: False)
            client.put_value("key", NEW)
    sidecar.stop()
    sidecar.start()
    assert connect(None, sidecar, **SMALL).get_value("key") == NEW


@pytest.mark.parametrize(
    ("failing", "error"),
    [
        (None, None),
        ((ReadServer, "_choose_values"), errors.ProtocolError),
    ],
    ids=["healthy", "failing peer"],
)
def test_batch_is_one_read_from_a_peer_or_falls_back_to_single_values(join, connect, monkeypatch, failing, error):
    def refuse(*_):
        raise error("the call has failed")

    monkeypatch.setattr("kvferry.kvstore.daemon.replication.progress._BASE_SECONDS", 30.0)
    if failing:
        monkeypatch.setattr(*failing, refuse)
    sidecar = join("b")
    writer = connect(None, join("a"), **SMALL)
    reader = connect(None, sidecar, **SMALL)
    keys = [str(number) for number in range(6)]
    stored = [make(number * BLOCK, number) for number in range(6)]
    writer.put_values(keys, stored)
    writer.put_value("reported last", b"value")
    wait_until(lambda: reader.get_value("reported last"))
    assert reader.get_values(["absent", *keys]) == [None, *stored]
    num_reads = sum(each.reads for each in sidecar.status("store0").reads if each.outcome == "complete")
    assert num_reads - 1 == (11 if failing else 1)
    reader.delete_value(keys[0])  # Each value has a chain of its own, so the others stay.
    assert reader.delete_values(keys) == [False] + [True] * 5


@pytest.mark.parametrize("do_batches_fail", [False, True])
def test_concurrent_batches_read_each_value_from_a_peer_once(join, connect, monkeypatch, do_batches_fail):
    async def serve_slowly(server, pull, *arguments, serve=ReadServer.serve):
        if pull.heads:
            await asyncio.sleep(0.1)
            if do_batches_fail:
                raise errors.InternalError("the pull has failed")
        return await serve(server, pull, *arguments)

    monkeypatch.setattr(ReadServer, "serve", serve_slowly)
    monkeypatch.setattr("kvferry.kvstore.daemon.replication.progress._BASE_SECONDS", 30.0)
    sidecar = join("b")
    writer = connect(None, join("a"), **SMALL)
    reader = connect(None, sidecar, **SMALL)
    stored = {str(number): make(100, number) for number in range(6)}
    writer.put_values(list(stored), list(stored.values()))
    writer.put_value("reported last", b"value")
    wait_until(lambda: reader.get_value("reported last"))
    batches = [list(keys) for keys in ("0123", "0123", "3210", "12", "2345", "045")]
    with ThreadPoolExecutor(len(batches)) as threads:
        for keys, found in zip(batches, threads.map(reader.get_values, batches), strict=True):
            assert found == [stored[key] for key in keys]
    assert sum(each.blocks for each in sidecar.status("store0").reads) == len(stored) + 1
    wait_until(lambda: not sidecar.status("store0").holdings)


def test_reads_over_a_slow_link_with_a_slow_directory_outlast_every_fixed_timeout(join, connect, monkeypatch):
    sidecar = join("b", path="tcp", store_bytes="4MiB")
    writer = connect(SPEC, join("a", path="tcp", store_bytes="4MiB", max_send_rate="2MB/s"))
    reader = connect(SPEC, sidecar)
    stored = [make(400_000, seed) for seed in range(3)]
    tokens = list(range(256))
    kv = random_kv(len(tokens))
    writer.put(tokens, kv)
    writer.put_values(["single", "first", "second"], stored)
    writer.put_value("reported last", b"value")
    wait_until(lambda: reader.get_value("reported last"))
    for name in ("locate", "locate_each"):

        async def locate_slowly(*arguments, locate=getattr(EmbeddedDirectory, name)):  # noqa: B008
            await asyncio.sleep(0.02)
            return await locate(*arguments)

        monkeypatch.setattr(EmbeddedDirectory, name, locate_slowly)
    timeouts = {
        "replication.peer_reader._LOCATE_SECONDS": 0.01,
        "replication.read_server._MAX_READ_SECONDS": 0.1,
        "tiers.restorer.RESTORE_SECONDS": 0.1,
        "cache.long_reads._CALL_SECONDS": 0.05,
        "replication.progress._BASE_SECONDS": 30.0,
    }
    for name, seconds in timeouts.items():
        monkeypatch.setattr(f"kvferry.kvstore.daemon.{name}", seconds)
    with ThreadPoolExecutor(4) as threads:
        prefix = threads.submit(reader.get, tokens)
        found = threads.map(reader.get_values, (["single"], ["single"], ["first", "second"]))
        assert list(found) == [stored[:1], stored[:1], stored[1:]]
        assert prefix.result().tobytes() == kv.tobytes()
    wait_until(lambda: not sidecar.status("store0").holdings)


def test_replacing_or_deleting_a_key_also_updates_its_copy_on_another_sidecar(join, connect):
    writer = connect(None, join("a"), **SMALL)
    holder = connect(None, join("b"), **SMALL)
    keys = ["replaced", "deleted"]
    writer.put_values(keys, [OLD, OLD])
    wait_until(lambda: holder.get_values(keys) == [OLD, OLD])
    writer.put_value("replaced", NEW)
    writer.delete_value("deleted")
    assert writer.get_values(keys) == [NEW, None]
    wait_until(lambda: holder.get_values(keys) == [NEW, None])


def abandon_delete(client, key):
    """Try once to delete a value while it is being read, as a client does that then times out or dies."""
    [head] = client._hash_heads([key])
    attachment = client._store.attachment
    hold = client._store.hold(attachment, (head,))

    async def try_once():
        assert await hold.lease()
        assert not (await attachment.ask(api.DELETE_VALUES, DeleteValues((head,)))).is_done
        await hold.release()

    asyncio.run_coroutine_threadsafe(try_once(), client._jobs.loop).result()


@pytest.mark.parametrize("writer", ["same sidecar", "peer"])
def test_abandoned_delete_does_not_hide_a_later_put(join, connect, monkeypatch, writer):
    monkeypatch.setattr("kvferry.kvstore.daemon.blocks.deletions._SECONDS", 3600.0)
    reader = connect(None, join("a"), **SMALL)
    writer = connect(None, join("b"), **SMALL) if writer == "peer" else reader
    reader.put_value("key", OLD)
    assert writer.get_value("key") in (None, OLD)
    abandon_delete(reader, "key")
    wait_until(lambda: writer.get_value("key") is None)
    writer.put_value("key", NEW)
    assert writer.get_value("key") == NEW
    wait_until(lambda: reader.get_value("key") == NEW)


def test_abandoned_delete_does_not_keep_lookups_out_of_the_native_core(connect, monkeypatch):
    answer_lookup = ValueReads.answer_lookup
    answers = []

    def record(*arguments, **named):
        answers.append(answer_lookup(*arguments, **named))
        return answers[-1]

    def is_answered_natively():
        answers.clear()
        assert client.lookup_values(["other"]) == [len(OLD)]
        return any(answers)

    monkeypatch.setattr(ValueReads, "answer_lookup", record)
    client = connect(None, **SMALL)
    client.put_values(["key", "other"], [OLD, OLD])
    wait_until(is_answered_natively)
    abandon_delete(client, "key")
    wait_until(is_answered_natively)


def test_acquire_accepts_a_key_of_another_length_during_a_delete(connect, monkeypatch):
    monkeypatch.setattr("kvferry.kvstore.daemon.blocks.deletions._SECONDS", 3600.0)
    client = connect(None, **SMALL)
    client.put_value("key", OLD)
    abandon_delete(client, "key")
    attachment = client._store.attachment
    request = Acquire(client._store.hold(attachment, ())._owner, (b"short",), 1)
    acquired = asyncio.run_coroutine_threadsafe(attachment.ask(api.ACQUIRE, request), client._jobs.loop).result()
    assert (len(acquired.blocks), acquired.cached_blocks) == (1, 0)


def test_sidecar_that_was_offline_does_not_bring_back_removed_values(join, open_mooncake):
    here = join("a")
    away = join("b")
    store = open_mooncake(here)
    reader = open_mooncake(away)
    other = open_mooncake(away, tenant="other")
    assert (store.put("key", OLD), other.put("key", OLD)) == (0, 0)
    wait_until(lambda: reader.get("key") == OLD)
    for each in (reader, other):
        each.close()
    away.stop()
    assert store.remove_all(force=True) == 1
    store.close()
    here.stop()
    with skewed(-HOUR):
        here.start()
    away.start()
    store = open_mooncake(here)
    reader = open_mooncake(away)
    other = open_mooncake(here, tenant="other")
    wait_until(lambda: other.get("key") == OLD)
    assert (store.get("key"), reader.get("key")) == (b"", b"")
    assert store.put("key", NEW) == 0
    wait_until(lambda: reader.get("key") == NEW)


def test_remove_all_outlives_a_diskless_sidecar_that_has_not_saved_its_state(start_sidecar, open_mooncake, monkeypatch):
    async def save_nothing(*_):
        pass

    monkeypatch.setattr("kvferry.kvstore.daemon.order.storage.Storage._write_state", save_nothing)
    monkeypatch.setattr("kvferry.kvstore.daemon.erasing.service._FLUSH_SECONDS", 0.01)
    sidecar = start_sidecar()
    store = open_mooncake(sidecar)
    store.put("key", OLD)
    assert store.remove_all(force=True) == 1
    store.close()
    [floor] = sidecar.ordering.order.floors
    sidecar.stop()
    assert not (sidecar.path / "order.state").exists()
    sidecar.start()
    wait_until(lambda: list(sidecar.ordering.order.floors) == [floor])


@pytest.mark.parametrize("num_values", [3, 300])
def test_call_after_a_remove_all_finds_none_of_its_values(start_sidecar, open_mooncake, monkeypatch, num_values):
    monkeypatch.setattr("kvferry.kvstore.daemon.cache.sweeper._BATCH_SECONDS", 3600.0)
    store = open_mooncake(start_sidecar(store_bytes="4MiB"))
    keys = [f"key-{number}" for number in range(num_values)]
    assert store.put_batch(keys, [b"value"] * num_values) == 0
    assert store.remove_all(force=True) == num_values
    assert {store.remove(key, force=True) for key in keys} == {-704}
    assert store.remove_all(force=True) == 0


def test_values_are_gone_for_every_call_before_remove_all_has_evicted_them(start_sidecar, open_mooncake, monkeypatch):
    may_evict = threading.Event()
    evict = service._evict_removed

    async def evict_late(*arguments):
        await asyncio.to_thread(may_evict.wait, 60)
        await evict(*arguments)

    monkeypatch.setattr(service, "_evict_removed", evict_late)
    monkeypatch.setattr("kvferry.kvstore.daemon.cache.sweeper._BATCH_SECONDS", 3600.0)
    sidecar = start_sidecar()
    store = open_mooncake(sidecar)
    assert store.put_batch(["read", "removed", "put", "untouched"], [OLD] * 4) == 0
    assert store.remove_all(force=True) == 4
    wait_until(lambda: not sidecar.ordering.order.storage.may_have_to_save)  # The native core may then answer a remove.
    assert store.is_exist("read") == 0
    assert store.remove("removed", force=True) == -704
    assert store.put("put", NEW) == 0
    may_evict.set()
    assert store.get("put") == NEW
    assert store.remove_all(force=True) == 1
    wait_until(lambda: not sidecar.status("store0").pool.cached)


@pytest.mark.parametrize("tier", ["memory", "disk"])
def test_remove_misses_a_value_of_a_peers_remove_all_before_the_sweep(join, start_sidecar, open_mooncake, monkeypatch, tier):
    async def never_sweep(*_):
        await asyncio.Event().wait()

    monkeypatch.setattr("kvferry.kvstore.daemon.cache.sweeper.Sweeper._apply_floor", never_sweep)
    monkeypatch.setattr("kvferry.kvstore.daemon.tiers.disk.DiskTier._sweep", never_sweep)
    monkeypatch.setattr("kvferry.kvstore.daemon.erasing.service._FLUSH_SECONDS", 0.01)
    holder = join("a") if tier == "disk" else start_sidecar(node="a")
    store = open_mooncake(holder)
    assert store.put_batch(["removed", "put again"], [OLD] * 2) == 0
    if tier == "disk":
        store.close()
        holder.stop()
        holder.start()
        store = open_mooncake(holder)
        assert store.remove("absent", force=True) == -704  # A session's first remove looks the value up, which evicts a dead one.
    remover = open_mooncake(start_sidecar(node="b"))
    wait_until(lambda: remover.is_exist("put again") == 1)
    remover.remove_all(force=True)
    if tier == "memory":
        wait_until(lambda: not holder.ordering.order.storage.may_have_to_save)  # The native core may then answer a remove.
    assert store.remove("removed", force=True) == -704
    assert store.put("put again", NEW) == 0
    assert store.remove("put again", force=True) == 0


def test_sidecar_does_not_serve_data_that_was_deleted_while_it_was_frozen(join, open_mooncake, monkeypatch):
    here = join("a")
    frozen = join("b")
    store = open_mooncake(frozen)
    store.put("key", OLD)
    order = here.ordering.order
    exchange = frozen.ordering.exchange
    monkeypatch.setattr(here.ordering.exchange, "_has_news", lambda _: False)  # Its next retry is still far off.

    async def miss_remove_all():
        order.learn(Floor(Scope(marker=store._client._scope[:4]), frozen.ordering.order.clock.stamp()))
        read_clock = exchange._now
        exchange._now = lambda: read_clock() + 6.0

    run(miss_remove_all())
    assert store.get("key") == b""
    assert store.put("key", NEW) == 0
    assert store.get("key") == NEW


def test_sidecar_resuming_from_a_freeze_serves_kv_at_once_but_delays_get_value_until_synced_with_peers(
    join, connect, monkeypatch
):
    sidecar = join("a")
    with connect(SPEC, sidecar) as writer:
        writer.put_value("key", b"value")
    markers.put(sidecar, "acme")
    exchange = sidecar.ordering.exchange
    read_clock = exchange._now
    has_news = asyncio.Event()

    async def finish_catching_up():
        has_news.set()

    monkeypatch.setattr(exchange, "_request_changes", lambda _: has_news.wait())
    monkeypatch.setattr(exchange, "_now", lambda: read_clock() + 6.0)
    assert markers.count_hits(sidecar, "acme") == markers.NUM_BLOCKS
    client = connect(SPEC, sidecar)
    client.delete_value("other")  # It attaches on first use.
    with pytest.raises(errors.DeadlineExceededError):
        client.get_value("key", timeout=0.2)
    run(finish_catching_up())
    assert client.get_value("key") == b"value"


def test_sidecar_that_learns_of_a_remove_all_late_erases_only_the_data_stored_before_it(start_sidecar, open_mooncake, tmp_path):
    sidecar = start_sidecar(disk_dir=tmp_path / "disk", disk_bytes="4MiB", disk_write="back")
    store = open_mooncake(sidecar)
    store.put("removed", OLD)
    floor = Floor(Scope(marker=store._client._scope[:4]), sidecar.ordering.order.clock.stamp())
    store.put("later", NEW)
    store.close()
    sidecar.stop()
    blocks = tmp_path / "disk" / "blocks"
    assert OLD[-64:] in blocks.read_bytes()
    sidecar.start()
    store = open_mooncake(sidecar)

    async def learn():
        sidecar.ordering.order.learn(floor)

    run(learn())
    wait_until(lambda: not any(part in blocks.read_bytes() for part in (OLD[:64], OLD[-64:])))
    assert (store.get("removed"), store.get("later")) == (b"", NEW)


def test_delayed_erase_removes_only_blocks_written_before_it_even_if_since_reloaded_from_disk(join, monkeypatch):
    monkeypatch.setattr("kvferry.kvstore.daemon.order.gate._ERASE_SECONDS", 0.0)
    sidecar = join("a")
    markers.put(sidecar, "acme", 0)
    sidecar.stop()
    sidecar.start()
    markers.put(sidecar, "acme", 1)
    order = sidecar.ordering.order
    floor = Floor(Scope(), order.clock.stamp())
    assert markers.count_hits(sidecar, "acme", 0) == markers.NUM_BLOCKS
    markers.put(sidecar, "acme", 2)

    async def learn():
        order.learn(floor, age=order.clock.stamp() - floor.stamp)

    run(learn())
    assert [markers.count_hits(sidecar, "acme", number) for number in range(3)] == [0, 0, markers.NUM_BLOCKS]
    wait_until(lambda: count_on_disk(sidecar) == markers.NUM_BLOCKS)


@pytest.mark.parametrize("absent", ["peer", "local rank"])
def test_overwritten_value_does_not_reappear_after_the_log_of_puts_and_deletes_overflows(
    join, connect, open_mooncake, monkeypatch, absent
):
    monkeypatch.setattr("kvferry.kvstore.daemon.order.state._LOG_CAPACITY", 16)
    monkeypatch.setattr("kvferry.kvstore.daemon.erasing.service._FLUSH_SECONDS", 60.0)
    here = join("a")
    holder = join("b") if absent == "peer" else here
    with connect(None, holder, local_rank=1, **SMALL) as client, closing(open_mooncake(holder, local_rank=1)) as store:
        client.put_values(["key", "unchanged"], [OLD, OLD])
        store.put("immutable", OLD)
    holder.stop()
    if holder is here:
        here.start()
    writer = connect(None, here, **SMALL)
    writer.put_value("key", NEW)
    writer.put_values(list(map(str, range(20))), [b"other"] * 20)
    writer.close()
    here.stop()
    here.start()
    if holder is not here:
        holder.start()
        assert connect(None, holder, local_rank=1, **SMALL).get_values(["key", "unchanged"]) in ([None, None], [NEW, None])
    store = open_mooncake(here, local_rank=1)
    wait_until(lambda: store.get("immutable") == OLD)
    assert connect(None, here, local_rank=1, **SMALL).get_value("key") is None


def test_sidecar_that_has_missed_changes_still_reads_old_values_from_its_peers(join, start_sidecar, connect, monkeypatch):
    monkeypatch.setattr("kvferry.kvstore.daemon.order.state._LOG_CAPACITY", 16)
    writer = connect(None, start_sidecar(node="a"), **SMALL)
    holder = join("b")
    writer.put_values(["deleted", "unchanged"], [OLD, OLD])
    with connect(None, holder, **SMALL) as reader:
        wait_until(lambda: reader.get_values(["deleted", "unchanged"]) == [OLD, OLD])
    holder.stop()
    writer.delete_value("deleted")
    writer.delete_values(list(map(str, range(20))))
    holder.start()
    reader = connect(None, holder, **SMALL)
    assert reader.get_value("deleted") is None
    wait_until(lambda: reader.get_value("unchanged") == OLD)


@pytest.mark.parametrize("is_open", [True, False], ids=["open rank", "closed rank"])
def test_put_is_saved_synchronously_if_another_rank_may_hold_an_untracked_older_version(join, connect, monkeypatch, is_open):
    monkeypatch.setattr("kvferry.kvstore.daemon.order.state._LOG_CAPACITY", 16)
    monkeypatch.setattr("kvferry.kvstore.daemon.erasing.service._FLUSH_SECONDS", 60.0)
    monkeypatch.setattr("kvferry.kvstore.order.gaps.PutLease.admit", lambda *_: True)
    sidecar = join("a")
    with connect(None, sidecar, local_rank=1, **SMALL) as holder:
        holder.put_value("key", OLD)
        holder.put_values(list(map(str, range(20))), [b"other"] * 20)
    if not is_open:
        sidecar.stop()
        sidecar.start()
    writer = connect(None, sidecar, **SMALL)
    writer.put_value("opens the disk", NEW)
    wait_until(lambda: sum(bool(pool.open_format) for pool in sidecar.ordering._gates) == 1 + is_open)
    save_put = Gate.save_put
    synced = []
    monkeypatch.setattr(Gate, "save_put", lambda gate: synced.append(gate) or save_put(gate))
    writer.put_value("key", NEW)
    assert len(synced) == 1
    if is_open:
        writer.put_value("new key", NEW)
        assert len(synced) == 1


def test_overwritten_data_counts_as_removed_from_disk_only_after_its_readers_release_it(join, connect):
    sidecar = join("a")
    holder = connect(None, sidecar, **SMALL)
    holder.put_value("key", OLD)
    wait_until(lambda: count_on_disk(sidecar) == 3)
    order = sidecar.ordering.order
    name = wait_until(lambda: next((pool.open_format for pool in sidecar.ordering._gates if pool.open_format), ""))
    [head] = holder._hash_heads(["key"])
    hold = holder._store.hold(holder._store.attachment, (head,))
    assert asyncio.run_coroutine_threadsafe(hold.lease(), holder._jobs.loop).result()
    connect(None, sidecar, local_rank=1, **SMALL).put_value("key", NEW)
    stamp = order.puts.find(head)
    gaps = order.disk_gaps[name]
    wait_until(lambda: gaps.applied >= stamp - 1)
    assert gaps.applied < stamp
    asyncio.run_coroutine_threadsafe(hold.release(), holder._jobs.loop).result()
    wait_until(lambda: gaps.applied > stamp)
    assert count_on_disk(sidecar) == 0


def test_key_with_no_recent_write_is_read_from_a_peer_if_the_local_disk_is_stalled(join, connect, monkeypatch):
    monkeypatch.setattr("kvferry.kvstore.daemon.order.state.Order.find_change", lambda *_: 0)
    here = join("a")
    holder = connect(None, join("b"), **SMALL)
    with connect(None, here, **SMALL) as writer:
        writer.put_value("key", NEW)
        wait_until(lambda: holder.get_value("key") == NEW)
    here.stop()
    here.start()
    monkeypatch.setattr("kvferry.kvstore.daemon.tiers.disk.DiskTier._is_stalled", True)
    reader = connect(None, here, **SMALL)
    wait_until(lambda: reader.get_value("key") == NEW)


def test_mooncake_remove_all_deletes_keys_on_all_sidecars_and_ranks_except_leased_keys(join, open_mooncake):
    sidecar = join("a")
    with skewed(HOUR):
        ahead = join("b")
    stores = [open_mooncake(sidecar), open_mooncake(sidecar, local_rank=1), open_mooncake(ahead)]
    for number, store in enumerate(stores):
        assert store.put(str(number), OLD) == 0
    assert (stores[0].put("leased", OLD), stores[0].is_exist("leased")) == (0, 1)
    assert stores[0].remove_all() == 2
    assert [store.batch_is_exist(["0", "1", "2"]) for store in stores] == [[0, 0, 0]] * 3
    wait_until(lambda: stores[2].get("leased") == OLD)


def test_remove_all_reports_a_failed_drive_and_still_makes_the_values_unreadable(join, open_mooncake, monkeypatch):
    sidecar = join("a")
    store = open_mooncake(sidecar)
    store.put("key", OLD)
    wait_until(lambda: count_on_disk(sidecar) == 3)

    def fail(*_):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", fail)
        store.put("finds the failure", OLD)
        wait_until(lambda: sidecar.status("store0").disk_error)
        with pytest.raises(errors.PeerUnavailableError, match="Input/output error"):
            store.remove_all(force=True)
        assert store.get("key") == b""
    wait_until(lambda: not sidecar.status("store0").disk_error)
    assert store.get("key") == b""
    store.remove_all(force=True)


@pytest.fixture
def bucket_url(monkeypatch, tmp_path):
    with s3.serving(monkeypatch, tmp_path):
        yield s3.URL


def test_delayed_restore_from_storage_does_not_undo_a_delete(bucket_url, start_sidecar, connect, monkeypatch, tmp_path):
    sidecar = start_sidecar(object_url=bucket_url, disk_dir=tmp_path / "disk", disk_bytes="4MiB")
    with connect(None, sidecar, **SMALL) as client:
        client.put_value("key", make(128 * BLOCK - 64))
    sidecar.stop()
    sidecar.start()
    client = connect(None, sidecar, **SMALL)
    is_waiting = threading.Event()
    is_deleted = threading.Event()
    restore = Restorer._restore

    async def restore_late(restorer, lease, request, *arguments, **options):
        if len(request.keys) > 1:  # The head has named the other blocks.
            is_waiting.set()
            await asyncio.to_thread(is_deleted.wait, 30)
        await restore(restorer, lease, request, *arguments, **options)

    monkeypatch.setattr(Restorer, "_restore", restore_late)
    with ThreadPoolExecutor(1) as threads:
        threads.submit(client.get_value, "key")
        assert is_waiting.wait(30)
        client.delete_value("key")
        is_deleted.set()
    assert client.get_value("key") is None


def test_clients_read_no_replaced_or_deleted_data_after_changing_their_block_size(join, connect):
    sidecars = [join("a"), join("b")]

    @contextmanager
    def connect_both(block_bytes):
        options = {"value_block_bytes": block_bytes, "replace": True}
        with connect(None, sidecars[0], **options) as writer, connect(None, sidecars[1], **options) as reader:
            yield writer, reader
        wait_until(lambda: not any(sidecar.status("store0").info.worker for sidecar in sidecars))

    keys = ["kept", "replaced", "deleted"]
    with connect_both(BLOCK) as (writer, reader):
        writer.put_values(keys, [OLD] * 3)
        wait_until(lambda: reader.get_values(keys) == [OLD] * 3 and count_on_disk(sidecars[0]) == 9)
    with connect_both(2 * BLOCK) as (writer, reader):
        writer.put_value("replaced", NEW)
        writer.delete_value("deleted")
        wait_until(lambda: reader.get_value("replaced") == NEW)
    with connect_both(BLOCK) as (writer, _):
        assert writer.get_values(keys) == [OLD, None, None]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("block_bytes", [BLOCK, 16 * BLOCK], ids=["small blocks", "default blocks"])
def test_value_replaced_with_another_block_size_stays_gone_after_the_log_overflows(
    join, connect, monkeypatch, block_bytes, restarts
):
    monkeypatch.setattr("kvferry.kvstore.daemon.order.state._LOG_CAPACITY", 16)
    sidecar = join("a")

    @contextmanager
    def open_store(size):
        with connect(None, sidecar, value_block_bytes=size, replace=True) as client:
            client.lookup_value("waits for the disk")
            yield client
        wait_until(lambda: not sidecar.status("store0").info.worker)
        if restarts:
            sidecar.stop()
            sidecar.start()

    with open_store(2 * BLOCK) as client:  # Both sizes are then known, so the later change adds no record of files.
        client.put_value("other", OLD)
    with open_store(block_bytes) as client:
        client.put_values(["replaced", "deleted"], [b"old", b"old"])
        wait_until(lambda: count_on_disk(sidecar) == 2)
    with open_store(2 * BLOCK) as client:
        client.put_value("replaced", NEW)
        client.delete_value("deleted")
    with open_store(block_bytes) as client:
        order = sidecar.ordering.order
        for number in range(9):
            keys = [f"{number}-{index}" for index in range(2)]
            client.put_values(keys, [b"filler"] * 2)
            client.delete_values(keys)
            # The sweep of the disk keeps up, so the overflow itself casts no doubt.
            wait_until(lambda: max(gaps.applied for gaps in order.disk_gaps.values()) > order.last_recorded)
        assert client.get_values(["replaced", "deleted"]) == [None, None]


def test_tenant_that_only_used_put_value_is_listed_on_the_remaining_sidecar_after_a_drain(join, connect):
    def list_tenants(sidecar):
        return [use.namespace for use in sidecar.status("store0").namespaces if use.blocks]

    leaving = join("a")
    staying = join("b")
    connect(None, staying, namespace="other", **SMALL).get_value("key")
    connect(None, leaving, namespace="acme", **SMALL).put_value("key", OLD)
    assert list_tenants(leaving) == ["acme"]
    drain(leaving)
    assert list_tenants(staying) == ["acme"]
