"""Redis services that work only in part. To test another version, put its redis-server first in PATH."""

import asyncio
import contextlib
import random
import re
import shutil
import socket
from pathlib import Path

import hiredis
import pytest
from redis.crc import key_slot

from kvferry.cli.checks import network
from kvferry.cli.checks.row import CheckState
from kvferry.errors import KvferryError, PeerUnavailableError
from kvferry.kvstore.directory import InventoryReport, Replica
from kvferry.kvstore.redis_directory import RedisDirectory
from kvferry.launch.cluster import free_port
from kvferry.router.shared.state import Position
from kvferry.router.shared.stores import open_store
from kvferry.router.shared.streams import open_stream
from kvferry.router.shared.topics import Change
from tests.fakes.cluster import eventually
from tests.kvstore.directory.announcements import node
from tests.kvstore.directory.redis_rig import Process, SingleRig

pytestmark = pytest.mark.skipif(
    not shutil.which("redis-server"), reason="redis-server is not installed (apt-get install redis-server)"
)

ROOT = Path(__file__).parents[3]
NODE = node("a")
KEYS = tuple(random.Random(number).randbytes(16) for number in range(64))
NUM_SLOTS = 16384


def list_used_commands():
    """Read the commands from the source, so that the doctor and the manual cannot miss a new one."""
    commands = set()
    for path in (*ROOT.glob("kvstore/**/*.py"), *ROOT.glob("router/**/*.py")):
        commands.update(re.findall(r"""(?:redis\.p?call|execute_command)\(['"](\w+)""", path.read_text()))
    assert {"EVAL", "XREAD", "HSTRLEN", "HINCRBY"} <= commands
    return sorted(commands)


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def server(tmp_path, stack):
    return SingleRig(tmp_path, stack).data[0]


def find_cluster_port():
    """Return a free port whose bus port is free too. Redis 6 cannot set that separately."""
    while True:
        port = free_port("127.0.0.1", 0)
        with contextlib.suppress(OSError, OverflowError), socket.socket() as probe:
            probe.bind(("127.0.0.1", port + 10_000))
            return port


async def start_cluster(folder, stack, num_servers):
    servers = []
    for number in range(num_servers):
        flags = ("--save", "", "--cluster-enabled", "yes", "--cluster-config-file", f"nodes-{number}.conf")
        server = Process(stack, folder, find_cluster_port(), *flags)
        server.ask("CLUSTER", "ADDSLOTS", *range(number * NUM_SLOTS // num_servers, (number + 1) * NUM_SLOTS // num_servers))
        if servers:
            server.ask("CLUSTER", "MEET", "127.0.0.1", servers[0].port)
        servers.append(server)
    await eventually(lambda: all(each.ask("CLUSTER INFO")["cluster_state"] == "ok" for each in servers), "the cluster is up", 60)
    return servers


def allow(server, *rules):
    """Give a user these ACL rules, and return its URL."""
    server.ask("ACL", "SETUSER", "kvferry", "reset", "on", ">s3cret", *rules)
    return f"redis://kvferry:s3cret@127.0.0.1:{server.port}?socket_timeout=30"


async def use_everything(url):
    async with contextlib.AsyncExitStack() as stack:
        directory = RedisDirectory(url)
        stack.push_async_callback(directory.close)
        await directory.announce(NODE, 600)
        assert await directory.nodes() == (NODE,)
        await directory.report(InventoryReport(NODE.address, KEYS, anew=True))
        for _ in range(2):  # The first lookup finds out how to make the others.
            assert await directory.locate(KEYS) == (Replica(NODE.address, len(KEYS)),)
        await directory.withdraw(NODE.address)

        store = open_store(directory)
        await store.exchange([Change("topic", "key", 1, 600, b"value")], Position())
        assert [each.data for each in (await store.exchange([], Position())).changes] == [b"value"]

        stream = open_stream(directory)
        await stream.append(b"first")
        with contextlib.suppress(PeerUnavailableError):  # Routers repeat a read that has failed.
            await stream.read(b"0", 1, waits=False)
        *_, (position, _) = await stream.read(b"0", 1000, waits=True)
        await stream.append(b"second")
        assert [data for _, data in await stream.read(position, 16, waits=True)] == [b"second"]


async def examine(url):
    return await asyncio.to_thread(network.directory, url)


@pytest.mark.parametrize("num_servers", [1, 2], ids=["hash slots", "redirections"])
@pytest.mark.usefixtures("plaintext")  # Its Redis has no password.
async def test_plain_url_works_with_a_server_that_enforces_hash_slots(num_servers, tmp_path, stack):
    for server in await start_cluster(tmp_path, stack, num_servers):
        url = f"redis://127.0.0.1:{server.port}?socket_timeout=30"
        await use_everything(url)
        assert (await examine(url)).state is CheckState.OK


@pytest.mark.usefixtures("plaintext")  # Its Redis has no password.
async def test_proxy_that_shards_scripts_by_their_first_key_and_disconnects_on_other_commands_works(server):
    async def forward(reader, writer):
        replies, upstream = await asyncio.open_connection("127.0.0.1", server.port)
        commands = hiredis.Reader()
        with contextlib.closing(writer), contextlib.closing(upstream):
            while data := await reader.read(1 << 16):
                commands.feed(data)
                while command := commands.gets():
                    if command[0] != b"EVAL":
                        return
                    await call(replies, upstream, ("SELECT", key_slot(command[3]) % 4))
                    writer.write(await call(replies, upstream, tuple(command)))

    async def call(replies, upstream, command):
        upstream.write(hiredis.pack_command(command))
        parser = hiredis.Reader()
        reply = b""
        while parser.gets() is False:
            data = await replies.read(1 << 16)
            assert data
            parser.feed(data)
            reply += data
        return reply

    async with await asyncio.start_server(forward, "127.0.0.1", 0) as proxy:
        url = f"redis://127.0.0.1:{proxy.sockets[0].getsockname()[1]}?socket_timeout=30"
        await use_everything(url)
        row = await examine(url)
    assert row.state is CheckState.SLOW
    assert "XREAD" in row.why


async def test_lookup_in_one_server_is_not_split_by_hash_slot(server):
    directory = RedisDirectory(allow(server, "~*", "+@all"))
    try:
        await directory.locate(KEYS)
        server.ask("CONFIG", "RESETSTAT")
        await directory.locate(KEYS)
    finally:
        await directory.close()
    assert server.ask("INFO", "commandstats")["cmdstat_eval"]["calls"] < 16


async def test_doctor_names_each_denied_command_and_all_works_once_it_is_allowed(server):
    for command in list_used_commands():
        url = allow(server, "~{kvferry*", "+@all", f"-{command}")
        is_tolerated = command in ("XREAD", "XTRIM")
        row = await examine(url)
        assert row.state is (CheckState.SLOW if is_tolerated else CheckState.MISSING), command
        assert re.search(rf"\b{command}\b", row.why)
        assert "s3cret" not in row.why
        with contextlib.nullcontext() if is_tolerated else contextlib.suppress(KvferryError):
            await use_everything(url)
        await use_everything(allow(server, "~*", "+@all"))
        server.ask("FLUSHALL")


@pytest.mark.parametrize("patterns", ["~{kvferry}*", "~{kvferry:*", "~{kvferry:* ~{kvferry}:[^r]*"])
async def test_doctor_finds_denied_keys(server, patterns):
    row = await examine(allow(server, *patterns.split(), "+@all"))
    assert row.prevents_serving
    assert "key" in row.why


async def test_doctor_finds_a_full_server_and_leaves_no_keys(server):
    server.ask("CONFIG", "SET", "maxmemory", 1)
    row = await examine(allow(server, "~*", "+@all"))
    assert (row.state, row.why) == (CheckState.MISSING, "Redis is at its maxmemory, so new blocks are not listed")
    assert server.ask("DBSIZE") == 0


async def test_doctor_finds_a_read_only_replica(server, tmp_path, stack):
    [replica] = SingleRig(tmp_path, stack).data
    replica.ask("REPLICAOF", "127.0.0.1", server.port)
    row = await examine(allow(replica, "~*", "+@all"))
    assert (row.state, row.why) == (CheckState.MISSING, "Redis is a read-only replica")


@pytest.mark.parametrize("is_cluster", [False, True])
async def test_acls_in_the_manual_suffice(is_cluster, server, tmp_path, stack):
    servers = await start_cluster(tmp_path, stack, 2) if is_cluster else [server]
    acls = re.findall(r"~\{kvferry[^`]+", (ROOT / "docs/deploy/routers.md").read_text())
    assert len(acls) == 2
    for acl in acls:
        urls = [allow(each, *acl.split()) for each in servers]
        url = urls[0].replace("redis:", "redis+cluster:") if is_cluster else urls[0].replace("?", "/1?")
        await use_everything(url)
        assert (await examine(url)).state is CheckState.OK
