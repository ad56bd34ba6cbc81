"""A load balancer that gives each connection to the next server, like a Kubernetes Service."""

import asyncio
import contextlib
import itertools

import httpx


@contextlib.asynccontextmanager
async def balancing(urls):
    """Yield a URL for all of ``urls``. A connection that falls to a stopped server is closed."""
    targets = itertools.cycle(map(httpx.URL, urls))

    async def serve(reader, writer):
        target = next(targets)
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            far_reader, far_writer = await asyncio.open_connection(target.host, target.port)
            await asyncio.gather(_copy(reader, far_writer), _copy(far_reader, writer))

    async with asyncio.TaskGroup() as tasks:
        server = await asyncio.start_server(lambda *streams: tasks.create_task(serve(*streams)), "127.0.0.1", 0)
        with contextlib.closing(server):
            yield str(httpx.URL(urls[0]).copy_with(port=server.sockets[0].getsockname()[1]))


async def _copy(reader, writer):
    with contextlib.closing(writer), contextlib.suppress(ConnectionError):
        while data := await reader.read(1 << 16):
            writer.write(data)
