"""Records the disk tiers and object runs of each tensor-parallel rank. The argument is the release.

See snapshots.py.
"""

import asyncio
import shutil
import sys
import tempfile
from pathlib import Path

from kvferry.control import Acquire
from kvferry.proto.codec import api
from tests.compat import sharded, snapshots
from tests.support.daemons import StoreDaemon, Worker, directory_server, eventually, worker_info


async def record_rank(sockets, folder, case, layout, fingerprint):
    keys = sharded.compute_keys(fingerprint)
    heads = layout.held_heads
    disk = sharded.locate_disk(folder, layout.tp_rank)
    flags = (f"--disk-dir={disk}", f"--disk-bytes={len(keys) * 4160}", f"--object-url=file://{folder}/objects")
    async with directory_server(sockets / "dir.sock", knows_blocks=True) as directory:
        daemon = StoreDaemon("n", sockets, f"unix:{sockets}/dir.sock", *flags)
        try:
            await daemon.ready(directory)
            async with Worker(daemon.socket_dir, worker_info(layout=layout, fingerprint=fingerprint)) as worker:
                held = await worker.call(api.ACQUIRE, Acquire("r/prefill", keys, len(keys), sharded.NAMESPACE))
                sharded.view_blocks(worker)[list(held.blocks)] = sharded.make_content(case)[:, :, heads.start : heads.stop]
                await worker.seal("r/prefill", held.blocks, keys)
                await worker.release("r/prefill")

                async def is_written():
                    status = await daemon.status()
                    return status.disk and status.objects and (status.disk.written, status.objects.written) == (len(keys), 8)

                await eventually(is_written, "both tiers have the blocks", 60)
        finally:
            await daemon.close()


def main(release):
    for case in sharded.CASES:
        folder = snapshots.RELEASED.resolve() / release / "shards" / case
        shutil.rmtree(folder, ignore_errors=True)
        for layout, fingerprint in sharded.describe_ranks(case):
            with tempfile.TemporaryDirectory() as sockets:
                asyncio.run(record_rank(Path(sockets), folder, case, layout, fingerprint))


if __name__ == "__main__":
    main(sys.argv[1])
