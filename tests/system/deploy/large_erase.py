"""``python -m tests.system.deploy.large_erase [OBJECTS]`` erases many objects from SeaweedFS, and kills the sidecar meanwhile.

The one command must show progress and end with status 0, and no object may be read more than twice.
"""

import asyncio
import contextlib
import os
import re
import sys
import tempfile
import time
from collections import Counter
from functools import partial
from pathlib import Path

import aiohttp
import obstore
from obstore.store import S3Store

from tests.fakes.vllm import free_port
from tests.kvstore.daemon.erasing.markers import make_objects
from tests.support.redis_server import RedisServer
from tests.system.deploy import seaweedfs
from tests.system.deploy.sidecar_process import KVFERRY, Process

_READ = re.compile(rb"(?:GET|HEAD) /\S+/([0-9a-f]{32}) HTTP")


async def relay(port, reads, client_reader, client_writer):
    """Pass a connection on to the server, and count the reads of each object."""

    async def copy(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                reads.update(_READ.findall(data))
                writer.write(data)

    server_reader, server_writer = await asyncio.open_connection("127.0.0.1", port)
    await asyncio.gather(copy(client_reader, server_writer), copy(server_reader, client_writer))


async def upload(objects):
    """Write the objects through the filer, which is cheaper than through the S3 gateway."""
    url = os.environ["SEAWEEDFS_FILER_URL"]
    remaining = iter(objects.items())

    async def work():
        for name, content in remaining:
            async with http.put(f"{url}/kv/{name}", data=content) as response:
                await response.read()

    async with aiohttp.ClientSession(raise_for_status=True) as http:
        await asyncio.gather(*(work() for _ in range(32)))
    print(f"uploaded {len(objects)} objects", flush=True)


async def check(num_objects, folder, stack):
    bucket = S3Store(seaweedfs.BUCKET, prefix="kv")
    kept = make_objects("globex", num_objects // 20)
    await upload(make_objects("acme", num_objects) | kept)
    reads = Counter()
    server_port = int(os.environ["AWS_ENDPOINT_URL"].rpartition(":")[2])
    proxy = await asyncio.start_server(partial(relay, server_port, reads), "127.0.0.1", 0)
    os.environ["AWS_ENDPOINT_URL"] = f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
    os.environ["KVFERRY_ADMIN_KEY"] = "test-admin-key-0123456789"
    redis = RedisServer(folder)
    stack.callback(redis.kill)
    port = free_port()
    flags = ["--node=store", f"--socket-dir={folder}/store", "--pool-bytes=4KiB", f"--object-url=s3://{seaweedfs.BUCKET}/kv"]
    sidecar = Process(folder / "store", "ready for an engine", "daemon", *flags, f"--directory={redis.url}")
    router = Process(folder / "router", "serving on", "router", f"--port={port}", f"--directory={redis.url}")
    for process in (sidecar, router):
        stack.callback(process.stop)
        await asyncio.to_thread(process.start)

    started_at = time.monotonic()
    arguments = ["blocks", "erase", "--tenant=acme", "--yes", f"--router=http://127.0.0.1:{port}"]
    command = await asyncio.create_subprocess_exec(*KVFERRY, *arguments, stdout=asyncio.subprocess.PIPE)
    has_restarted = False
    async for line in command.stdout:
        print(line.decode(), end="", flush=True)
        if b"objects scanned" in line and len(reads) > num_objects // 3 and not has_restarted:
            print("killing the sidecar")
            sidecar.process.kill()
            sidecar.process.wait()
            await asyncio.to_thread(sidecar.start)
            has_restarted = True
    print(f"{time.monotonic() - started_at:.0f} s; objects by number of reads: {dict(Counter(reads.values()))}")
    assert await command.wait() == 0
    assert has_restarted
    assert len(reads) == num_objects + len(kept)
    assert max(reads.values()) <= 2
    assert {each["path"] for each in obstore.list(bucket).collect()} == {*kept, "erasures"}


if __name__ == "__main__":
    server = seaweedfs.running(may_list=True, flags=["-filer.saveToFilerLimit=1024"])  # Small objects need no volume.
    with server, tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        asyncio.run(check(int(sys.argv[1]) if sys.argv[1:] else 100_000, Path(name), stack))
