"""A delete or a replacing put returns only when the reachable holders have dropped the old value."""

import asyncio
import json
import shutil
from contextlib import closing

import pytest

from kvferry import errors
from kvferry.control import PinPrompt
from kvferry.kvstore.daemon.order.holders import Holders
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.kvstore.order.files import IS_DELETE, LOG_FILE, decode_records
from kvferry.proto.codec import api
from kvferry.types import Pin
from kvferry.workers.lmcache import KvferryAdapter
from kvferry.workers.mooncake.store import MooncakeDistributedStore
from tests.support.value_fleet import ValueFleet
from tests.workers.client.store.values import HOUR, SMALL, skewed
from tests.workers.conftest import SPEC, random_kv, wait_until

OLD = b"old"
NEW = b"new"


@pytest.fixture
def fleet(tmp_path):
    with ValueFleet(tmp_path) as fleet:
        yield fleet


def share(fleet, names, **options):
    """Start sidecars, and return their clients once each has read "key" from those before it."""
    for name in names:
        fleet.start(name, **options)
    clients = [fleet.connect(name) for name in names]
    clients[0].delete_value("waits for the new directory")
    clients[0].put_value("key", OLD)
    for client in clients[1:]:
        wait_until(lambda client=client: client.get_value("key") == OLD)
    return clients


@pytest.mark.slow
def test_deleted_value_stays_gone_if_its_sidecar_is_killed_and_loses_its_socket_directory(fleet):
    author, *holders = share(fleet, "abc")
    assert author.delete_value("key")
    fleet.sidecars["a"].kill()
    assert [each.get_value("key") for each in holders] == [None, None]
    author.close()
    shutil.rmtree(fleet.folder / "a")
    fleet.start("a")
    assert fleet.connect("a").get_value("key") is None


@pytest.mark.slow
def test_peer_never_serves_a_value_that_has_been_replaced(fleet):
    author, holder = share(fleet, "ab")
    other_rank = fleet.connect("a", local_rank=1)
    keys = [str(number) for number in range(300)]
    author.put_values(keys, [OLD] * len(keys))
    wait_until(lambda: holder.get_values(keys) == [OLD] * len(keys))
    author.put_values(keys, [NEW] * len(keys))
    assert OLD not in holder.get_values(keys)
    other_rank.put_value("key", NEW)  # Only the first rank's pool has the old value.
    assert holder.get_value("key") in (None, NEW)


@pytest.mark.slow
def test_holder_keeps_a_delete_through_its_own_crash(fleet):
    fleet.start("a")
    fleet.start("b", has_disk=True)
    author = fleet.connect("a")
    with fleet.connect("b") as holder:
        holder.put_values(["key", "kept"], [OLD, OLD])
        wait_until(lambda: author.get_value("key") == OLD)
        wait_until(lambda: (fleet.folder / "disk-b" / "blocks").read_bytes().count(OLD) == 2)
        author.delete_value("key")
        fleet.sidecars["a"].kill()
        fleet.sidecars["b"].kill()
    fleet.start("b", has_disk=True)
    assert fleet.connect("b").get_value("key") is None


@pytest.mark.slow
def test_sidecar_without_a_client_keeps_a_delete_through_its_restart(fleet):
    fleet.start("a")
    fleet.start("b", has_disk=True)
    with fleet.connect("b") as holder:
        holder.put_values(["key", "kept"], [OLD, OLD])
        wait_until(lambda: (fleet.folder / "disk-b" / "blocks").read_bytes().count(OLD) == 2)
    fleet.sidecars["b"].kill()
    fleet.start("b", has_disk=True)
    log = fleet.folder / "disk-b" / LOG_FILE
    fleet.sidecars["b"].wait_until_ready()
    fleet.connect("a").delete_value("key")
    wait_until(lambda: log.exists() and any(decode_records(log.read_bytes())[1] & IS_DELETE))
    fleet.sidecars["a"].kill()
    fleet.sidecars["b"].kill()
    fleet.start("b", has_disk=True)
    assert fleet.connect("b").get_values(["key", "kept"]) == [None, OLD]


@pytest.mark.slow
def test_mooncake_and_lmcache_wait_for_the_holders(fleet, monkeypatch):
    def open_mooncake(name):
        monkeypatch.setenv("KVFERRY_SOCKET_DIR", str(fleet.folder / name))
        store = fleet.enter_context(closing(MooncakeDistributedStore()))
        assert store.setup() == 0
        return store

    def open_lmcache(name):
        connector = KvferryAdapter(str(fleet.folder / name), weight_version="1", **SMALL)
        return fleet.enter_context(closing(connector))

    def finish(connector, _):
        [(_, is_ok, _, results)] = wait_until(connector.drain_completions)
        assert is_ok
        return results

    share(fleet, "ab")
    monkeypatch.setenv("KVFERRY_MOONCAKE_NAMESPACE", "model")
    monkeypatch.setenv("KVFERRY_MOONCAKE_OPTIONS", json.dumps(SMALL))
    author, holder = map(open_mooncake, "ab")
    assert author.put("key", OLD) == 0
    wait_until(lambda: holder.get("key") == OLD)
    assert author.remove("key", force=True) == 0
    assert holder.get("key") == b""

    author, holder = map(open_lmcache, "ab")
    finish(author, author.submit_batch_set(["key"], [memoryview(OLD)]))
    wait_until(lambda: finish(holder, holder.submit_batch_exists(["key"])) == [True])
    finish(author, author.submit_batch_delete(["key"]))
    fleet.sidecars["a"].kill()
    assert finish(holder, holder.submit_batch_exists(["key"])) == [False]


@pytest.mark.slow
def test_delete_outlasts_a_dead_and_a_frozen_holder(fleet):
    author, _, frozen = share(fleet, "abc")
    fleet.sidecars["b"].kill()
    fleet.sidecars["c"].freeze()
    assert author.delete_value("key")
    fleet.sidecars["c"].thaw()

    def read():
        try:
            return [frozen.get_value("key")]
        except errors.PeerUnavailableError:  # Its session has ended meanwhile.
            return None

    assert wait_until(read) == [None]


@pytest.mark.slow
def test_delete_reaches_the_holders_while_the_directory_is_down_or_has_just_restarted(fleet):
    author, holder = share(fleet, "ab")
    holder.put_value("other", OLD)
    fleet.router.kill()
    author.delete_value("key")
    assert holder.get_value("key") is None

    fleet.start("c")
    newcomer = fleet.connect("c")
    with pytest.raises(errors.PeerUnavailableError, match="the directory cannot list"):
        newcomer.delete_value("other")
    fleet.router.start()
    fleet.router.wait_until_ready()
    newcomer.delete_value("other")
    fleet.sidecars["c"].kill()
    assert holder.get_value("other") is None


def test_value_without_copies_costs_one_lookup_and_a_first_put_none(join, connect, monkeypatch):
    def record(owner, name):
        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *arguments: calls.append(name) or original(*arguments))

    def trace(call, *arguments):
        calls.clear()
        call(*arguments)
        return calls

    calls = []
    author = connect(None, join("a"), **SMALL)
    connect(None, join("b"), **SMALL).put_value("other", OLD)
    record(EmbeddedDirectory, "locate_each")
    record(Holders, "_call")
    wait_until(lambda: trace(author.delete_value, "key") == ["locate_each"])
    assert trace(author.put_value, "key", OLD) == []
    assert trace(author.put_value, "key", NEW) == ["locate_each"]
    assert trace(author.delete_value, "key") == ["locate_each"]


def test_delete_fails_while_a_running_holder_cannot_be_reached(join, connect, monkeypatch):
    async def refuse(*_):
        raise errors.PeerUnavailableError("no route")

    monkeypatch.setattr("kvferry.kvstore.daemon.order.holders._MAX_SECONDS", 0.3)
    author = connect(None, join("a"), **SMALL)
    holder = connect(None, join("b"), **SMALL)
    author.put_value("key", OLD)
    wait_until(lambda: holder.get_value("key") == OLD)
    with monkeypatch.context() as patch:
        patch.setattr(Holders, "_call", refuse)
        with pytest.raises(errors.PeerUnavailableError, match="the sidecar b has not dropped it"):
            author.delete_value("key")
        assert author.get_value("key") is None
    author.delete_value("key")
    assert holder.get_value("key") is None


def test_delete_covers_a_value_from_a_clock_that_is_ahead(join, connect, monkeypatch):
    monkeypatch.setattr("kvferry.kvstore.daemon.order.exchange.Exchange._list_due", lambda _: [])
    monkeypatch.setattr("kvferry.kvstore.daemon.order.exchange.Exchange._request_news", lambda *_: asyncio.sleep(0))
    with skewed(HOUR):
        ahead = join("b")
    holder = connect(None, ahead, **SMALL)
    holder.put_value("key", OLD)
    connect(None, join("a"), **SMALL).delete_value("key")
    assert holder.get_value("key") is None


def test_value_for_which_hard_pins_leave_no_room_is_refused_and_the_old_one_stays(start_sidecar, connect):
    sidecar = start_sidecar()
    client = connect(SPEC, sidecar, timeout=5.0)
    client.put_value("key", OLD)
    status = sidecar.status("store0")
    tokens = list(range(status.pool.total // 3 * SPEC.block_tokens))
    client.put(tokens, random_kv(len(tokens)))
    last = client._key_space.hash_tokens(tokens)[-1]
    assert sidecar.call(api.PIN_PROMPT, PinPrompt(last.hex(), Pin.HARD), "store0")
    with pytest.raises(errors.ContextLengthError, match="hard pins"):
        client.put_value("key", bytes(900 << 10))
    assert client.get_value("key") == OLD
