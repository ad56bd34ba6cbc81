"""Records the latest release's values, shared and striped pools, hybrid tails, pins and disk indexes. See snapshots.py."""

import contextlib
import shutil
import tempfile
from pathlib import Path

from kvferry.control import PinPrompt
from kvferry.keys import block_keys
from kvferry.proto.codec import api
from kvferry.types import Pin
from kvferry.workers.vllm.groups import Group, Groups
from kvferry.workers.vllm.store.chains import Chains
from tests.compat import snapshots, stores
from tests.kvstore.daemon.conftest import POOL, WORKER
from tests.workers.conftest import wait_until


def wait_for_tiers(sidecar, pool, num_on_disk, num_in_objects=0):
    def is_written():
        status = sidecar.status(pool)
        return status.disk and status.objects and status.disk.blocks == num_on_disk and status.objects.written >= num_in_objects

    wait_until(is_written)


def record_values(sidecar, case):
    with stores.open_values(sidecar, case) as client:
        client.put_values(["replaced", "deleted"], [b"old", b"old"])
        wait_for_tiers(sidecar, POOL, 2)
        client.put_values(list(stores.VALUE_SIZES), [stores.make_bytes(*each) for each in stores.VALUE_SIZES.items()])
        assert client.delete_value("deleted")
        wait_for_tiers(sidecar, POOL, {"plain": 5, "spec": 9}[case])


def record_mooncake(sidecar):
    for tenant, sizes in stores.MOONCAKE_SIZES.items():
        with stores.open_mooncake(sidecar, tenant) as store:
            for key, size in sizes.items():
                assert store.put(key, stores.make_bytes((tenant, key), size)) == 0
    with stores.open_mooncake(sidecar, "default") as store:
        assert store.put("removed", b"old") == 0
        wait_for_tiers(sidecar, POOL, 5)
        assert store.remove("removed") == 0
        wait_for_tiers(sidecar, POOL, 4)


def record_shared(sidecar, case):
    with contextlib.ExitStack() as stack:
        for rank in range(0, stores.SHARED_SPECS[case].tp_size, 2):
            client = stack.enter_context(stores.open_rank(sidecar, case, rank))
            client.put(stores.TOKENS, stores.make_rank_kv(case, rank))
            assert client.shares_store()
            wait_for_tiers(sidecar, f"store{rank}", len(stores.TOKENS) // 4, 8)


def record_hybrid(sidecar):
    """Store three prompts with their tails, of which one has a hard pin and one a soft pin."""
    chains = Chains(Groups.of([Group(4), Group(4, window=6), Group(4, window=2, is_state=True)]))
    parts = []
    with contextlib.closing(stores.HybridEngine(sidecar)) as engine:
        for first, pin in enumerate((Pin.HARD, Pin.SOFT, None)):
            units = block_keys(stores.NAMESPACE, WORKER.fingerprint, 4, stores.TOKENS[first : first + 16])
            chain = chains.derive_chain_keys(units)
            tail = chains.derive_keys(units, chains.list_tail([4]))
            engine.store(chain)
            engine.store(tail, chains.get_anchor(units, 4))
            parts.append({"chain": [key.hex() for key in chain], "tail": [key.hex() for key in tail]})
            wait_for_tiers(sidecar, POOL, len(parts) * len(chain + tail))
            if pin:
                assert sidecar.call(api.PIN_PROMPT, PinPrompt(chain[-1].hex(), pin), POOL) == len(chain + tail)
        snapshots.save("hybrid", {"prompts": parts, "prefixes": engine.list_prefixes()})


def record(name, write, *arguments):
    with tempfile.TemporaryDirectory() as scratch:
        with stores.run_sidecar(Path(scratch)) as sidecar:
            write(sidecar, *arguments)
        target = snapshots.RELEASED / snapshots.LATEST / "stores" / name
        shutil.rmtree(target, ignore_errors=True)
        shutil.copytree(scratch, target, ignore=shutil.ignore_patterns("s"))


def main():
    for case in stores.VALUE_CLIENTS:
        record(f"values-{case}", record_values, case)
    for case in stores.SHARED_SPECS:
        record(case, record_shared, case)
    record("hybrid", record_hybrid)
    record("mooncake", record_mooncake)
    snapshots.save("disk_indexes", stores.describe_indexes(snapshots.RELEASED / snapshots.LATEST))


if __name__ == "__main__":
    main()
