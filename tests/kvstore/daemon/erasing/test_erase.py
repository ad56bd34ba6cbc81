"""``kvferry blocks erase`` and ``remove_all`` leave none of the erased bytes in memory, on disks or in the bucket."""

import errno
import os
import shutil
import time
from dataclasses import replace
from functools import partial

import pytest

from kvferry.cli import blocks
from kvferry.control import Acquire, CopyPrompt, Drain, Lease
from kvferry.errors import ConfigError, InvalidRequestError
from kvferry.keys import derive_namespace
from kvferry.kvstore.daemon.erasing.shared_ledger import SharedLedger
from kvferry.kvstore.daemon.pools import memory
from kvferry.kvstore.disk import closed_formats, dirty_flags
from kvferry.kvstore.objects.runs import folder_of
from kvferry.kvstore.order.floors import Floor, Scope
from kvferry.kvstore.order.messages import OrderUpdate
from kvferry.proto.codec import api, rpc
from kvferry.types import Pin
from kvferry.workers.client.store.value_format import make_value_spec
from tests.compat import snapshots
from tests.fakes import s3
from tests.kvstore.daemon.conftest import chain, restart
from tests.kvstore.daemon.erasing import markers
from tests.kvstore.daemon.erasing.markers import NUM_BLOCKS, count_hits, count_in_files, put
from tests.kvstore.daemon.tiers.pinning import list_prompts, pin
from tests.support.redis_server import RedisServer
from tests.workers.conftest import SPEC, open_mooncake, run, wait_until  # noqa: F401

OTHER_SPEC = replace(SPEC, model="model-b")


@pytest.fixture
def count(tmp_path, monkeypatch):
    """Count a marker in each tier. The arena of a stopped sidecar is left out: only in this process does it outlive the stop."""
    arenas = []

    def create_and_record(create, *args, **options):
        arenas.append(create(*args, **options))
        return arenas[-1]

    for name in ("create_arena", "create_sparse_arena"):
        monkeypatch.setattr(memory, name, partial(create_and_record, getattr(memory, name)))
    return lambda name: {
        "memory": sum(arena.array.tobytes().count(markers.make_marker(name)) for arena in arenas if arena.fd >= 0),
        "disk": count_in_files(tmp_path / "disks", name),
        "bucket": count_in_files(tmp_path / "bucket", name),
    }


@pytest.fixture
def redis(tmp_path):
    server = RedisServer(tmp_path)
    wait_until(server.socket.exists)
    yield server
    server.kill()


def put_in_all_tiers(sidecar, count, tenant, **options):
    put(sidecar, tenant, **options)
    wait_until(lambda: min(count(tenant).values()) == NUM_BLOCKS and sidecar.status("store0").disk.blocks >= NUM_BLOCKS)


def test_tenant_is_erased_from_three_sidecars_even_if_one_is_stopped(redis, erase, start, count):
    sidecars = [start(f"store-{number}", directory=redis.url) for number in range(3)]
    markers.check_erase_of_a_tenant(sidecars, lambda tenant: erase(sidecars[:2], f"--tenant={tenant}"), count)


def test_sidecar_that_was_offline_during_a_tenant_erase_applies_it_from_the_object_store_and_keeps_later_writes(
    erase, start, count
):
    salted = derive_namespace("returning", "salt")
    away = start("away")
    put_in_all_tiers(away, count, salted)
    away.stop()
    assert erase([start("other")], "--tenant=returning")[0] == 0
    away.start()
    assert count_hits(away, salted) == 0
    wait_until(lambda: not any(count(salted).values()))
    put_in_all_tiers(away, count, salted)
    assert count_hits(start("new"), salted) == NUM_BLOCKS


def test_upload_of_a_sidecar_that_has_yet_to_learn_of_an_erase_is_never_served(erase, start, count, monkeypatch):
    """That sidecar may have just copied the blocks from another of its pools, or from the bucket."""
    sync = SharedLedger.sync

    async def sync_once(ledger):
        return False if "unaware" in ledger._name and ledger.is_current else await sync(ledger)

    monkeypatch.setattr(SharedLedger, "sync", sync_once)
    unaware = start("unaware")
    put_in_all_tiers(unaware, count, "another")
    other = start("other")
    assert erase([other], "--tenant=late")[0] == 0
    put_in_all_tiers(unaware, count, "late")
    assert count_hits(other, "another") == NUM_BLOCKS
    assert count_hits(other, "late") == 0


def test_sidecar_forgets_the_name_and_the_lookups_of_an_erased_tenant(erase, start, attach):
    def look_up(tenant):
        worker.call(api.LEASE, Lease(tenant, chain(tenant, 1), derive_namespace(tenant, "salt")))
        wait_until(lambda: sidecar.call(api.GET_LOOKUPS, tenant, "store0"))

    def list_names_after(flag):
        assert erase([sidecar], flag)[0] == 0
        return sorted(use.namespace for use in worker.status().namespaces)

    sidecar = start()
    worker = attach(sidecar)
    look_up("acme")
    look_up("globex")
    assert list_names_after("--model=m") == ["acme", "globex"]
    assert list_names_after("--tenant=acme") == ["globex"]
    assert not sidecar.call(api.GET_LOOKUPS, "acme", "store0")
    assert sidecar.call(api.GET_LOOKUPS, "globex", "store0")
    look_up("acme")
    assert list_names_after("--tenant=globex") == ["acme"]
    assert list_names_after("--everything") == []


def test_erasing_a_tenant_that_matches_no_data_prints_a_hint(erase, start, open_mooncake):  # noqa: F811
    sidecar = start()
    store = open_mooncake(sidecar, namespace="model", tenant="acme")
    store.put("key", b"value")
    status, output = erase([sidecar], "--tenant=acme")
    assert status == 0
    assert "KVFERRY_MOONCAKE_NAMESPACE" in output
    _, output = erase([sidecar], "--tenant=model")
    assert "Found no blocks" not in output
    assert store.get("key") == b""


def test_erase_selects_current_kv_by_model_name_and_kv_of_earlier_weights_by_digest(erase, start, count, attach):
    sidecar = start()
    put_in_all_tiers(sidecar, count, "oldest")
    put_in_all_tiers(sidecar, count, "older", spec=OTHER_SPEC)
    worker = attach(sidecar)
    worker.store(keys := chain("current", 3))
    worker.wait_for_disk(3)
    assert "the models with a store are: m" in erase([sidecar], "--model=typo")[1]
    status, output = erase([sidecar], "--model=m")
    assert status == 0
    assert "(disk 3, memory 3)" in output
    assert SPEC.fingerprint.digest() in output
    assert not any(worker.probe(keys))
    assert "(disk 16, object store 16)" in erase([sidecar], f"--weights={SPEC.fingerprint.digest()},{'f' * 16}")[1]
    assert not any(count("oldest").values())
    assert count("older") == {"memory": 0, "disk": NUM_BLOCKS, "bucket": NUM_BLOCKS}


def test_erase_goes_on_past_disk_files_that_it_cannot_change(erase, start, count, monkeypatch):
    sidecar = start()
    put_in_all_tiers(sidecar, count, "first")
    put_in_all_tiers(sidecar, count, "second", spec=OTHER_SPEC)
    sidecar.stop()
    sidecar.start()
    paths = []
    read_records = closed_formats._read_records

    def fail_for_the_first(path):
        paths.append(path)
        if path == paths[0]:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return read_records(path)

    monkeypatch.setattr(closed_formats, "_read_records", fail_for_the_first)
    assert erase([sidecar], "--everything")[0] == 1
    assert {count("first")["disk"], count("second")["disk"]} == {0, NUM_BLOCKS}


@pytest.mark.parametrize("is_open", [False, True])
def test_erase_after_a_power_failure_zeroes_erased_bytes_under_the_record_of_another_tenant(
    erase, start, count, tmp_path, is_open
):
    sidecar = start(object_url="")
    put(sidecar, "globex")
    put(sidecar, "initech")
    wait_until(lambda: sidecar.status("store0").disk.blocks == 2 * NUM_BLOCKS)
    (contents,) = (tmp_path / "disks").rglob("blocks")
    (flag,) = dirty_flags.list_flags(contents.parent)
    assert not dirty_flags.may_be_torn(contents.parent)
    sidecar.stop()
    assert not flag.exists()
    # The drive has kept globex's records, but not the writes that replaced acme's bytes.
    contents.write_bytes(contents.read_bytes().replace(markers.make_marker("globex"), markers.make_marker("acme")))
    flag.with_name(flag.name.replace(dirty_flags.read_boot_id(), "earlier")).touch()
    sidecar.start()
    if is_open:
        assert count_hits(sidecar, "initech") == NUM_BLOCKS
    assert count("acme")["disk"] == NUM_BLOCKS
    assert erase([sidecar], "--tenant=acme")[0] == 0
    assert not any(count("acme").values())
    assert not dirty_flags.may_be_torn(contents.parent)
    assert count_hits(sidecar, "initech") == NUM_BLOCKS


def test_bytes_of_a_torn_slot_do_not_stay_in_memory_after_a_read(start, count, tmp_path):
    sidecar = start(object_url="")
    put(sidecar, "globex")
    sidecar.stop()
    (contents,) = (tmp_path / "disks").rglob("blocks")
    contents.write_bytes(contents.read_bytes().replace(markers.make_marker("globex"), markers.make_marker("acme")))
    sidecar.start()
    assert count_hits(sidecar, "globex") == 0
    assert count("acme") == {"memory": 0, "disk": NUM_BLOCKS, "bucket": 0}


def test_erase_that_arrives_from_a_peer_is_logged_once_with_its_sender(start, caplog):
    caplog.set_level("INFO", "kvferry.audit")
    sidecar = start()
    floors = (Floor(Scope(), time.time_ns()),)
    update = OrderUpdate(
        replace(sidecar.status().info.address, node="peer"), f"unix:{sidecar.path}/peer.sock", "store", 1, floors
    )
    for _ in range(2):
        sidecar.call(api.SYNC_ORDER, update)
    [line] = [each for each in caplog.messages if "learn_erase" in each]
    assert "everything" in line
    assert "peer" in line


def test_legacy_data_without_a_tenant_id_survives_a_tenant_erase_but_not_a_full_erase(erase, start, tmp_path):
    released = snapshots.RELEASED / snapshots.FIRST / "reference"
    disk = shutil.copytree(released / "disk", tmp_path / "disks/store")
    (run,) = shutil.copytree(released / "objects", tmp_path / "bucket").glob("*/*")
    foreign = run.with_name("notes.txt")
    foreign.write_text("not ours")
    sidecar = start()
    assert "object store 8) without a tenant" in erase([sidecar], "--tenant=someone")[1]
    assert (disk / "blocks").read_bytes() == (released / "disk/blocks").read_bytes()
    assert run.exists()
    assert erase([sidecar], "--everything")[0] == 0
    assert not any((disk / "blocks").read_bytes())
    assert list(run.parent.iterdir()) == [foreign]


def test_tenant_erase_removes_hard_pinned_blocks_that_were_restored_after_a_restart(erase, start, attach):
    worker = attach(start())
    worker.store(keys := chain("pinned", 3), namespace="pinning")
    pin(worker, keys, Pin.HARD)
    worker = restart(worker, attach)
    wait_until(lambda: list(list_prompts(worker).values()) == [(3, Pin.HARD)])
    assert erase([worker.sidecar], "--tenant=pinning")[0] == 0
    assert not any(worker.probe(keys))


def test_restored_pin_goes_to_a_peer_only_once_a_request_has_named_its_tenant(redis, erase, start, attach):
    async def follow(method, request):
        async with rpc.connect(f"{worker.sidecar.node.control}#store0") as channel:
            return [each async for each in rpc.stream(channel, method, request, 60, "sidecar")]

    worker = attach(start(directory=redis.url))
    peer = attach(start("peer", directory=redis.url))
    used = chain("used", 2)
    unused = chain("unused", 2)
    for keys in used, unused:
        worker.store(keys, namespace="pinning")
        pin(worker, keys, Pin.HARD)
    worker = restart(worker, attach)
    wait_until(lambda: list(list_prompts(worker).values()) == [(2, Pin.HARD)] * 2)
    worker.call(api.LEASE, Lease("reader", used, "pinning"))
    worker.call(api.RELEASE, "reader")

    with pytest.raises(InvalidRequestError, match="cannot be copied yet"):
        run(follow(api.COPY_PROMPT, CopyPrompt(unused[-1].hex(), "peer.store0")))
    run(follow(api.DRAIN, Drain(30)))
    assert peer.probe(used + unused) == [True, True, False, False]
    assert erase([peer.sidecar], "--tenant=pinning")[0] == 0
    assert not any(peer.probe(used))


def test_erase_reports_blocks_that_requests_hold_and_zeroes_them_once_they_are_freed(erase, start, count, attach, monkeypatch):
    monkeypatch.setattr("kvferry.kvstore.daemon.erasing.memory._PATIENCE_SECONDS", 0.0)
    put(sidecar := start(), "overwritten")
    worker = attach(sidecar)
    worker.call(api.ACQUIRE, Acquire("writer", (), worker.status().pool.total - 1, "another"))
    worker.store(keys := chain("read", 1), namespace="overwritten")
    worker.call(api.LEASE, Lease("reader", keys, "overwritten"))
    status, output = erase([sidecar], "--tenant=overwritten")
    assert status == 1
    assert "requests still hold blocks" in output
    for owner in ("reader", "writer"):
        worker.call(api.RELEASE, owner)
    wait_until(lambda: not any(count("overwritten").values()))


def test_erase_fails_and_reports_a_failed_drive_and_a_bucket_that_cannot_be_listed(erase, start, count, tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr("kvferry.kvstore.daemon.tiers.disk._MIN_RETRY_SECONDS", 0.2)
    with s3.serving(monkeypatch, tmp_path):
        put(sidecar := start(object_url=s3.URL), "stuck")
        wait_until(lambda: count("stuck")["disk"] == NUM_BLOCKS)
        monkeypatch.setattr("kvferry.kvstore.disk.zeroing._try_fallocate", fail)
        status, output = erase([sidecar], "--tenant=stuck")
        assert status == 1
        assert "Input/output error" in output
        assert "s3:ListBucket" in output
        assert count_hits(sidecar, "stuck") == 0
        monkeypatch.setattr("kvferry.kvstore.disk.zeroing._try_fallocate", lambda *_: False)  # as on NFSv3
        wait_until(lambda: not count("stuck")["disk"])
        sidecar.stop()


@pytest.mark.parametrize("block_bytes", [4096, 8192], ids=["same format", "earlier format"])
def test_mooncake_remove_all_wipes_the_stored_bytes_of_its_own_tenant_only(
    start,
    count,
    open_mooncake,  # noqa: F811
    tmp_path,
    monkeypatch,
    block_bytes,
):
    monkeypatch.setattr("kvferry.kvstore.daemon.erasing.memory._UNHURRIED_START_SECONDS", 0.0)
    values = {name: markers.make_marker(name).ljust(4096) * 9 for name in ("removed", "kept")}
    spec = make_value_spec(4096)
    released = tmp_path / "bucket" / folder_of(spec.layout, spec.fingerprint) / ("0" * 32)
    released.parent.mkdir(parents=True)
    released.write_bytes(values["removed"][: 8 * (4096 + 64)])
    sidecar = start()
    for name, value in values.items():
        store = open_mooncake(sidecar, tenant=name)
        assert store.put("key", value) == 0
        store.close()
    wait_until(lambda: sidecar.status("store0").disk.blocks == 20)
    store = open_mooncake(sidecar, tenant="removed", value_block_bytes=block_bytes, replace=True)
    store.remove_all()
    wait_until(lambda: not any(count("removed").values()))
    store.close()
    assert count("kept")["disk"] == 9
    assert open_mooncake(sidecar, tenant="kept", replace=True).get("key") == values["kept"]


@pytest.mark.parametrize("flags", ["--tenant=a", "--yes", "--yes --tenant=a --everything", "--yes --everything --node=n"])
def test_an_unconfirmed_or_ambiguous_erase_is_refused(erase, tmp_path, flags):
    with pytest.raises(ConfigError, match=r"cannot be undone|exactly one|whole fleet"):
        blocks.run(["erase", f"--daemon=unix:{tmp_path}/unused.sock", *flags.split()])
