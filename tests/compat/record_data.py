"""Records the block keys, disk tiers, object runs and Redis entries of the latest release.

See snapshots.py.
"""

import asyncio
import contextlib
import shutil
import tempfile
import time
from pathlib import Path

import numpy as np

from kvferry.control import Acquire
from kvferry.kvstore.directory.placements import InventoryReport
from kvferry.kvstore.redis_directory import RedisDirectory
from kvferry.layout import DType, Layout
from kvferry.proto.codec import api
from kvferry.workers.models import fingerprint
from tests.compat import engines, golden, snapshots
from tests.kvstore.directory.redis_rig import SingleRig
from tests.support.daemons import eventually

CENTURY_SECONDS = 100 * 365 * 86400


def record_keys():
    keys = {
        "reference": golden.describe_identity(Layout(2, 2, 2, 2, DType.FLOAT32, 4), fingerprint(engines.MODEL, "torch.float32"))
    }
    for name in engines.VLLM_CASES:
        keys[name] = golden.describe_identity(*engines.identify_vllm(name))
    snapshots.save("keys", keys)


async def record_tiers(folder, engine):
    folder.mkdir()
    keys = golden.compute_keys(engine)
    async with golden.run_daemon(folder, engine) as (daemon, worker):
        held = await worker.call(api.ACQUIRE, Acquire("r/prefill", keys, len(keys), golden.NAMESPACE))
        shape = (len(keys), *golden.view_blocks(worker).shape[1:])
        golden.view_blocks(worker)[list(held.blocks)] = np.frombuffer(golden.make_content(worker.layout), np.uint8).reshape(shape)
        await worker.seal("r/prefill", held.blocks, keys)
        await worker.release("r/prefill")

        async def is_written():
            status = await daemon.status()
            return all(tier and tier.written == len(keys) for tier in (status.disk, status.objects))

        await eventually(is_written, "both tiers have the blocks", 60)
    save_tiers(folder, engine)


def record_client_tiers(folder):
    with golden.open_client(folder) as client:
        client.put(golden.TOKENS[:-1], golden.make_client_kv())
        while not any(path.is_file() for path in (folder / "objects").rglob("*")):
            time.sleep(0.1)
    save_tiers(folder, "client")


def save_tiers(folder, name):
    for tier in ("disk", "objects"):
        shutil.copytree(folder / tier, snapshots.RELEASED / snapshots.LATEST / name / tier, dirs_exist_ok=True)


async def record_redis(url):
    directory = RedisDirectory(url)
    for engine in golden.ENGINES:
        node = golden.make_node(engine)
        await directory.announce(node, CENTURY_SECONDS)
        await directory.report(InventoryReport(node.address, golden.compute_keys(engine)))
    await directory.close()
    snapshots.save("redis", golden.dump_redis(url))


def main():
    record_keys()
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        for engine in golden.ENGINES:
            asyncio.run(record_tiers(Path(folder, engine), engine))
        record_client_tiers(Path(folder, "client"))
        asyncio.run(record_redis(SingleRig(Path(folder), stack).url))


if __name__ == "__main__":
    main()
