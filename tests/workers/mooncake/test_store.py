"""Our ``MooncakeDistributedStore`` on real sidecars."""

import ctypes
import hashlib
import json
import mmap
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from kvferry import errors
from kvferry.clock import SystemClock
from kvferry.control import FindBlocks
from kvferry.kvstore.daemon.erasing import service
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.proto.codec import api
from kvferry.workers import store_adapters
from kvferry.workers.client.store.value_format import hash_heads, make_value_spec
from kvferry.workers.mooncake import client
from kvferry.workers.mooncake.store import MooncakeDistributedStore
from tests.workers.client.store.values import count_on_disk, make
from tests.workers.conftest import wait_until
from tests.workers.mooncake.mooncake_calls import HAS_LEASE, INVALID, NOT_FOUND, NOT_REGISTERED, Model, compare

LAUNCHER = (sys.executable, "-m", "kvferry.workers.mooncake")


@pytest.mark.slow
def test_random_calls_give_the_results_of_a_reference_model_of_mooncake(open_mooncake, run_seed):
    store = open_mooncake()
    for seed in range(run_seed, run_seed + 8):
        compare(seed, Model(), store)


@pytest.mark.parametrize(
    ("options", "codes"), [({}, (HAS_LEASE, NOT_REGISTERED)), ({"mooncake_version": "0.3.13.post1"}, (0, INVALID))]
)
def test_second_put_and_unknown_buffer_follow_the_chosen_release_of_mooncake(open_mooncake, options, codes):
    store = open_mooncake(**options)
    assert [store.put(key, b"value") for key in ("once", "twice", "twice")] == [0, 0, 0]
    assert store.remove("once") == 0
    assert (store.remove("twice"), store.unregister_buffer(4096)) == codes


@pytest.mark.parametrize("has_disk", [False, True])
def test_remove_of_a_key_that_only_a_peer_has_succeeds_once(open_mooncake, start_sidecar, tmp_path, monkeypatch, has_disk):
    directory = EmbeddedDirectory(SystemClock())
    monkeypatch.setattr("kvferry.kvstore.daemon.sidecar.EmbeddedDirectory", lambda _: directory)
    holder = open_mooncake()
    remover = open_mooncake(start_sidecar(**({"disk_dir": tmp_path / "disk"} if has_disk else {})))
    keys = ["first call", "later call"]
    assert holder.put_batch([*keys, "last"], [b"value"] * 3) == 0
    witness = open_mooncake()
    wait_until(lambda: witness.is_exist("last") == 1)
    for key in keys:
        assert (remover.remove(key), remover.remove(key), remover.is_exist(key)) == (0, NOT_FOUND, 0)
    assert remover.remove("never put") == NOT_FOUND
    wait_until(lambda: holder.batch_is_exist(keys) == [0, 0])


def test_stored_keys_follow_the_documented_format(open_mooncake, start_sidecar):
    """Follows the specification in docs/reference/compatibility.md."""
    open_mooncake(sidecar := start_sidecar()).put("key", b"value")
    spec = make_value_spec(4096)
    scope = hashlib.sha256(b'["mooncake", "model", "default"]').digest()
    [head] = hash_heads(spec, "model", [scope + hash_heads(spec, "model", ["key"])[0]])
    assert sidecar.call(api.FIND_BLOCKS, FindBlocks((head[:8] + scope[:4] + head[12:],)), "store0") == 1


def test_is_exist_and_batch_is_exist_accept_mooncakes_options_argument(open_mooncake):
    from kvferry.workers.mooncake.overlay.mooncake.store import ExistOptions

    options = ExistOptions()
    assert options.prefetch_to_memory is False
    options.prefetch_to_memory = True
    store = open_mooncake()
    store.put("key", b"value")
    assert store.is_exist("key", options) == 1
    assert store.batch_is_exist(["key", "other"], options=options) == [1, 0]


def test_existence_check_protects_a_key_from_removal_until_its_lease_expires(open_mooncake, monkeypatch):
    store = open_mooncake()
    assert (store.put("key", b"value"), store.is_exist("key"), store.remove("key")) == (0, 1, HAS_LEASE)
    monkeypatch.setattr(client, "_LEASE_SECONDS", 0.0)
    assert store.remove("key") == 0


def test_value_found_by_is_exist_survives_eviction_by_later_puts(open_mooncake, start_sidecar):
    store = open_mooncake(start_sidecar(eviction="s3fifo"))  # The adaptive policy may keep the plain value too.
    assert (store.put("found", make(100_000)), store.is_exist("found"), store.put("plain", make(100_000))) == (0, 1, 0)
    for number in range(16):
        store.put(str(number), bytes(100_000))
        assert all(store.get(str(number)) for _ in range(3))
    assert (store.get("found"), store.get("plain")) == (make(100_000), b"")


def test_partly_evicted_value_can_be_put_again(open_mooncake):
    store = open_mooncake()
    store.put("old", make(600_000))
    store.put("new", make(600_000, 1))  # The store has 1 MiB, and evicts a chain from its end.
    assert (store.is_exist("old"), store.put("old", b"again"), store.get("old")) == (0, 0, b"again")


def test_oversized_value_fails_without_failing_the_rest_of_its_batch_put(open_mooncake):
    store = open_mooncake()
    data = np.ones(2 << 20, np.uint8)
    assert store.batch_put_from(["a", "large", "b"], [data.ctypes.data] * 3, [5, data.nbytes, 5]) == [0, -200, 0]
    assert store.batch_is_exist(["a", "large", "b"]) == [1, 0, 1]
    assert store.put_batch(["c", "large", "d"], [b"first", data, b"last"]) == -200
    assert store.get_batch(["c", "large", "d", "c"]) == [b"first", b"", b"last", b"first"]


def test_concurrent_puts_leave_one_whole_value(open_mooncake, start_sidecar):
    sidecar = start_sidecar()
    values = [make(9000 + seed, seed) for seed in range(3)]
    stores = [open_mooncake(sidecar) for _ in values]
    with ThreadPoolExecutor(3) as threads:
        for key in "abcde":
            assert list(threads.map(MooncakeDistributedStore.put, stores, key * 3, values)) == [0, 0, 0]
            assert [store.get(key) for store in stores] in [[value] * 3 for value in values]


def test_remove_all_covers_the_disk_and_only_its_namespace(open_mooncake, start_sidecar, connect, tmp_path, monkeypatch):
    monkeypatch.setattr(service, "_DISK_BATCH_BYTES", 32)
    sidecar = start_sidecar(disk_dir=tmp_path / "disk", disk_bytes="4MiB")

    def open_all():
        return open_mooncake(sidecar), open_mooncake(sidecar, namespace="other"), open_mooncake(sidecar, tenant="other")

    for number, store in enumerate(open_all()):
        assert [store.put(key, make(5000, number)) for key in "abc"] == [0, 0, 0]
        store.close()
    with connect(None, sidecar, namespace="model", value_block_bytes=4096) as plain:
        plain.put_value("a", b"plain")
        wait_until(lambda: count_on_disk(sidecar) == 19)
    for num_removed in (4, 1):
        sidecar.stop()
        sidecar.start()
        ours, *others = open_all()
        assert (ours.put("in memory", b"value"), ours.remove_all()) == (0, num_removed)
        assert ours.batch_is_exist(["a", "b", "c", "in memory"]) == [0] * 4
        assert [(store.put("a", b"later"), store.get("a")) for store in others] == [(0, make(5000, 1)), (0, make(5000, 2))]
        for store in (ours, *others):
            store.close()
    assert connect(None, sidecar, namespace="model", value_block_bytes=4096).get_value("a") == b"plain"


def test_calls_fail_while_the_sidecar_is_away(open_mooncake, start_sidecar, caplog, monkeypatch):
    sidecar = start_sidecar()
    store = open_mooncake(sidecar)
    store.put("key", b"value")
    sidecar.stop()
    assert (store.put("key", b"value"), store.batch_is_exist(["key"]), store.get("key")) == (-900, [-900], b"")
    assert "a call to the KV store failed" in caplog.text
    with pytest.raises(errors.KvferryError):
        store.remove_all()
    monkeypatch.setattr(store_adapters, "_ATTACH_SECONDS", 0.05)
    assert MooncakeDistributedStore().setup() == -900
    sidecar.start()
    wait_until(lambda: store.get_size("key") == NOT_FOUND)
    store.close()
    assert store.put("key", b"value") == INVALID


def test_memory_that_the_cpu_cannot_access_is_refused(open_mooncake, caplog):
    """A GPU's memory is such a mapping."""
    store = open_mooncake()
    page = mmap.PAGESIZE
    memory = np.frombuffer(mmap.mmap(-1, 2 * page), np.uint8)
    start = memory.ctypes.data
    assert ctypes.CDLL(None).mprotect(ctypes.c_void_p(start + page), ctypes.c_size_t(page), 0) == 0
    assert [store.register_buffer(start, size) for size in (2 * page, -1, page)] == [INVALID, INVALID, 0]
    assert store.put_from("key", start, page) == 0
    for pointer, size in (start + 1, page), (start + page, page), (0, page), (start, -1):
        assert (store.put_from("other", pointer, size), store.get_into("key", pointer, size)) == (INVALID, INVALID)
    assert "cannot copy device memory" in caplog.text


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("NAMESPACE", " "),
        ("OPTIONS", "{"),
        ("OPTIONS", "[]"),
        ("OPTIONS", '{"size": 1}'),
        ("OPTIONS", '{"local_rank": "1"}'),
        ("OPTIONS", '{"mooncake_version": "0.2"}'),
    ],
)
def test_invalid_settings_are_named(monkeypatch, name, value):
    monkeypatch.setenv("KVFERRY_MOONCAKE_NAMESPACE", "model")
    monkeypatch.setenv(f"KVFERRY_MOONCAKE_{name}", value)
    with pytest.raises(errors.ConfigError, match=f"KVFERRY_MOONCAKE_{name}"):
        MooncakeDistributedStore().setup()


def test_mooncake_store_is_replaced_only_in_commands_started_by_the_kvferry_launcher(start_sidecar, tmp_path):
    (real := tmp_path / "mooncake").mkdir()
    for name in ("__init__", "store", "engine"):
        (real / f"{name}.py").write_text("IS_REAL = True")
    path = os.pathsep.join(filter(None, (str(tmp_path), os.environ.get("PYTHONPATH"))))
    environment = os.environ | {"PYTHONPATH": path, "KVFERRY_SOCKET_DIR": str(start_sidecar().path)}

    def run(*launcher, code):
        return subprocess.run(
            [*launcher, sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=False
        )

    assert "KVFERRY_MOONCAKE_NAMESPACE is not set" in run(*LAUNCHER, code="").stderr
    environment["KVFERRY_MOONCAKE_NAMESPACE"] = "model"
    assert run(code="import kvferry.workers.mooncake, mooncake.store; print(mooncake.store.IS_REAL)").stdout == "True\n"
    as_fastdeploy = """
import json, mooncake.engine
from mooncake.store import MooncakeDistributedStore
store = MooncakeDistributedStore()
code = store.setup(local_hostname="localhost", metadata_server="", global_segment_size=1 << 30, local_buffer_size=1 << 27,
                   protocol="rdma", rdma_devices="", master_server_addr="")
print(json.dumps([mooncake.engine.IS_REAL, code, store.put("k", bytes(9)), store.is_exist("k"), len(store.get("k"))]))
"""
    assert json.loads(run(*LAUNCHER, code=as_fastdeploy).stdout) == [True, 0, 0, 1, 9]
