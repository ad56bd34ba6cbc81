"""Mixed traffic for a router and for sidecars, in which every name, tenant and prompt is new."""

import asyncio
import contextlib
import json
import secrets
from contextlib import AsyncExitStack

import aiohttp
import numpy as np

import kvferry
from kvferry.control import Empty
from kvferry.errors import KvferryError, StaleGrantError
from kvferry.proto.codec import api
from tests.fakes.vllm import INVALID, FakeVllm, fake_connector, listening

SPEC = kvferry.KVSpec("model-a", layers=2, heads=1, head_dim=8, dtype="float32", block_tokens=4)
NUM_BLOCKS = 32
REQUESTS_PER_ROUND = 9
HANDOFFS_PER_ROUND = 3


@contextlib.asynccontextmanager
async def start_engines(folder):
    """Yield two prefill and two decode servers. They name a publisher of KV events, so the router tokenizes each prompt."""

    async def await_start(*_):
        return Empty()

    async def get_handoff(*_):
        raise StaleGrantError("no hand-off is known")

    async with AsyncExitStack() as stack:
        connector = await stack.enter_async_context(
            fake_connector([], (api.AWAIT_START, await_start), (api.GET_HANDOFF, get_handoff))
        )
        kept = {}
        engines = [
            FakeVllm(kept, connector=connector, num_blocks=10**6, events_endpoint=f"ipc://{folder}/events") for _ in range(4)
        ]
        for engine in engines:
            await stack.enter_async_context(listening(engine))
        yield engines


async def send_requests(session, engines, *, long_bytes):
    """Send one round of requests at once: successful ones, invalid ones, and those whose client leaves."""

    async def send(status, path="/v1/completions", *, size=1000, leaves=False, **fields):
        body = {"model": "m", "prompt": secrets.token_hex(size // 2), "max_tokens": 4, **fields}
        headers = {"x-kvferry-namespace": secrets.token_hex(8), "content-type": "application/json"}
        async with session.post(path, data=json.dumps(body), headers=headers) as response:
            assert response.status == status, await response.text()
            if leaves:
                response.close()
            else:
                await response.read()

    async def abandon():
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.005):
                await send(200, size=long_bytes, stream=True)

    await asyncio.gather(
        send(200),
        send(200, stream=True),
        send(200, size=long_bytes, stream=True),
        send(200, "/v1/responses", input=secrets.token_hex(100), store=False),
        send(200, stream=True, leaves=True),
        abandon(),
        send(404, model=secrets.token_hex(8)),
        send(500, prompt=INVALID, user=secrets.token_hex(long_bytes // 2)),
        send(400, cache_salt=""),
    )
    for engine in engines:
        for history in (engine.asked, engine._cache, engine.started):
            history.clear()
    for name in [*engines[0].kept][:-100]:
        del engines[0].kept[name]


class SidecarTraffic:
    """Two clients that hand KV from one sidecar to another, and use the first one's store."""

    def __init__(self, stack, sender_path, receiver_path):
        self._client, other = (stack.enter_context(kvferry.Client(SPEC, path)) for path in (sender_path, receiver_path))
        self._sender, self._receiver = (
            each.register(np.ones((2, 2, NUM_BLOCKS, 4, 1, 8), np.float32)) for each in (self._client, other)
        )
        self._kv = np.ones((2, 2, 4 * NUM_BLOCKS, 1, 8), np.float32)
        self._rng = np.random.default_rng(0)

    def run_round(self):
        """Complete a hand-off, abort one, decline one, and put, get and miss new blocks and values."""
        sender = self._sender
        receiver = self._receiver
        client = self._client
        blocks = range(NUM_BLOCKS)
        for ending in ("complete", "abort", "decline"):
            outgoing = sender.send(name := secrets.token_hex(12), NUM_BLOCKS)
            outgoing.write(blocks if ending == "complete" else blocks[:3])
            incoming = (
                receiver.decline(name, [sender.address])
                if ending == "decline"
                else receiver.receive(name, blocks, sender.address)
            )
            if ending == "abort":
                outgoing.abort()
            for job in (incoming, outgoing):
                with contextlib.suppress(*() if ending == "complete" else (KvferryError,)):
                    job.result()
        tokens, absent = self._rng.integers(1 << 30, size=(2, 4 * NUM_BLOCKS))
        assert client.put(tokens, self._kv) == client.get_into(tokens, self._kv) == len(tokens)
        assert not client.get_into(absent, self._kv)
        client.put_value(name, b"value")
        assert client.get_value(name) == b"value"


def open_session(url):
    return aiohttp.ClientSession(url, connector=aiohttp.TCPConnector(ssl=False))
