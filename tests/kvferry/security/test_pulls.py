"""A read from a peer under mTLS takes the same fast path as without."""

from contextlib import AsyncExitStack

from kvferry import security
from kvferry.clock import SystemClock
from kvferry.config import PathPolicy
from kvferry.kvstore.daemon.handoff import peers
from kvferry.kvstore.daemon.tiers.costs import CostModel
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.proto.codec import api, rpc
from kvferry.router.main import DirectoryService
from kvferry.types import OwnerId
from tests.kvstore.daemon.local_sidecars import store
from tests.kvstore.daemon.replication.peers import patient  # noqa: F401 (an autouse fixture)
from tests.kvstore.directory.holders import draw_keys
from tests.support.daemons import LocalStore, Worker, eventually, worker_info

KEYS = tuple(draw_keys("mtls", 4))


async def test_prefix_is_located_on_the_stream_and_pulled_on_the_encrypted_channel(pki, tmp_path, monkeypatch):
    directory = EmbeddedDirectory(SystemClock())
    methods = []
    ciphers = []
    call = rpc.call
    open_socket = peers._open_socket

    def note_call(channel, method, *arguments):
        methods.append(method)
        return call(channel, method, *arguments)

    def note_cipher(located):
        sock, cipher = open_socket(located)
        ciphers.append(cipher)
        return sock, cipher

    async def is_listed():
        return [each.blocks for each in await directory.locate(KEYS)] == [len(KEYS)]

    monkeypatch.setattr(rpc, "call", note_call)
    monkeypatch.setattr(peers, "_open_socket", note_cipher)
    monkeypatch.setattr(CostModel, "computed", lambda *_: None)  # These workers compute nothing, which beats any read.
    async with AsyncExitStack() as stack:
        security.configure(pki / "router")
        server = await rpc.new_server([DirectoryService(directory).handlers()])
        target = rpc.bind(server, "127.0.0.1:0")
        await server.start()
        stack.push_async_callback(server.stop, None)
        monkeypatch.setattr("kvferry.security.credentials._credentials", None)
        security.configure(pki / "sidecar")
        workers = []
        for name in ("holder", "reader"):
            sidecar = LocalStore(name, tmp_path, target, PathPolicy.TCP, 64 << 10)
            await sidecar.start()
            stack.push_async_callback(sidecar.close)
            workers.append(await stack.enter_async_context(Worker(sidecar.socket_dir, worker_info())))
        holder, reader = workers
        await store(holder, "chat", KEYS, seed=1)
        await eventually(is_listed, "the directory lists the prefix")
        assert (await reader.acquire(OwnerId("r"), len(KEYS), KEYS)).cached_blocks == len(KEYS)
    assert ciphers
    assert None not in ciphers
    assert api.LOCATE not in methods
