"""The store in ``released/COMMIT/erased/``, in which data was replaced, deleted and erased. Run this to record it.

``before`` has the disk and the objects from before those changes, and ``after`` has everything that the sidecar left behind.
A sidecar on ``before`` thus serves the dead data unless it honors the files of ``after``. See snapshots.py.
"""

import dataclasses
import shutil
import tempfile
from pathlib import Path

from kvferry import Client
from kvferry.kvstore.disk.records import tenant_of
from kvferry.kvstore.objects.ledger import Ledger
from kvferry.kvstore.order.files import SavedState, decode_records
from kvferry.kvstore.order.floors import Scope
from kvferry.kvstore.order.messages import Erase
from kvferry.proto.codec import api
from tests.compat import snapshots, stores
from tests.kvstore.daemon.conftest import POOL
from tests.workers.conftest import wait_until

NUM_TOKENS = 32  # one object
KV = stores.make_rank_kv("gqa-tp4", 0)[:, :, :NUM_TOKENS].repeat(2, axis=3)
TENANTS = ("erased", "spared")
KEYS = ["kept", "replaced", "deleted"]


def run_sidecar(folder):
    return stores.run_sidecar(folder, num_slots=24)


def open_tenant(sidecar, tenant):
    return Client(stores.SPEC, sidecar.path, namespace=tenant)


def list_tokens(prompt):
    return stores.TOKENS[prompt : prompt + NUM_TOKENS]


def to_plain(value):
    if dataclasses.is_dataclass(value):
        return {each.name: to_plain(getattr(value, each.name)) for each in dataclasses.fields(value)}
    if isinstance(value, dict):
        return to_plain(list(value.items()))
    if isinstance(value, list | tuple):
        return [to_plain(each) for each in value]
    return value.hex() if isinstance(value, bytes) else value


def describe_files(folder):
    """Return the decoded content of each file of floors or changes under ``folder``, by its relative path."""
    decoders = {
        "order.state": SavedState.decode,
        "order.log": lambda data: [array.tolist() for array in decode_records(data)],
        "erasures": Ledger.decode,
    }
    paths = [path for path in folder.rglob("*") if path.name in decoders]
    return {str(path.relative_to(folder)): to_plain(decoders[path.name](path.read_bytes())) for path in paths}


def put_prompt(sidecar, tenant, prompt):
    with open_tenant(sidecar, tenant) as client:
        assert client.lookup(list_tokens(prompt)) == 0
        num_written = wait_until(lambda: sidecar.status(POOL).objects).written
        client.put(list_tokens(prompt), KV)
        wait_until(lambda: sidecar.status(POOL).objects.written >= num_written + 8)


def write_blocks(sidecar):
    for tenant in TENANTS:
        put_prompt(sidecar, tenant, 0)


def erase_blocks(sidecar):
    scope = Scope(tenant_of("erased"))
    poll = Erase(scope, sidecar.call(api.ERASE, Erase(scope)).stamp, is_poll=True)
    wait_until(lambda: all(tier.is_done for tier in sidecar.call(api.ERASE, poll).tiers))
    put_prompt(sidecar, "erased", 1)


def write_values(sidecar):
    with stores.open_values(sidecar, "plain") as client:
        client.put_values(KEYS, [b"old"] * len(KEYS))


def change_values(sidecar):
    with stores.open_values(sidecar, "plain") as client:
        wait_until(lambda: None not in client.lookup_values(KEYS))
        client.put_value("replaced", b"new")
        assert client.delete_value("deleted")


def write_mooncake(sidecar):
    for tenant in TENANTS:
        with stores.open_mooncake(sidecar, tenant) as store:
            assert store.put("key", b"old") == 0


def clear_mooncake(sidecar):
    with stores.open_mooncake(sidecar, "erased") as store:
        wait_until(lambda: store.is_exist("key") == 1)
        assert store.remove_all(force=True) == 1


def record(target, write, change):
    with tempfile.TemporaryDirectory() as scratch:
        for name, step in (("before", write), ("after", change)):
            with run_sidecar(Path(scratch)) as sidecar:
                step(sidecar)
            shutil.copytree(scratch, target / name, ignore=shutil.ignore_patterns("s"))
        (target / "after/s").mkdir()
        for path in Path(scratch).glob("s/order.*"):
            shutil.copy(path, target / "after/s")


def main():
    release = snapshots.RELEASED / snapshots.LATEST
    shutil.rmtree(release / "erased", ignore_errors=True)
    record(release / "erased/blocks", write_blocks, erase_blocks)
    record(release / "erased/values", write_values, change_values)
    record(release / "erased/mooncake", write_mooncake, clear_mooncake)
    snapshots.save("order", describe_files(release))
    snapshots.save("disk_indexes", stores.describe_indexes(release))


if __name__ == "__main__":
    main()
