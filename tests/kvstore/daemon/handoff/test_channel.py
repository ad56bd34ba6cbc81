"""The channels between real sidecars and to their ranks, and what happens when the other end fails or misbehaves."""

import asyncio
import logging
import signal
import socket
import struct
import time
from collections import Counter
from dataclasses import replace
from functools import partial
from pathlib import Path

import msgspec
import numpy as np
import pytest

from kvferry.cli.checks import network
from kvferry.config import PathPolicy
from kvferry.control import Empty, OpenRank, Piece, Receive
from kvferry.errors import ProtocolError, StaleGrantError
from kvferry.handoff import Grant, Ticket
from kvferry.kvstore.daemon.handoff import peers
from kvferry.kvstore.daemon.monitoring.exporter import Exporter
from kvferry.kvstore.daemon.rpc import connector
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.handoff import encode_pool
from kvferry.router.fleet.stalled_links import StalledLinks
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.channel import SOCKET_NAME, Channel, _get_decoder, encode_frames
from kvferry.transfer.exchange.marks import Marks
from kvferry.transfer.exchange.records import RecordReader, seal_record
from kvferry.transfer.protocol.sockets import parse_host_port
from kvferry.transfer.protocol.wire import VERSION, StartTls, encode
from kvferry.types import Role
from kvferry.workers.vllm.messages.params import Source
from kvferry.workers.vllm.metadata import Load, Prompt, StepPlan
from tests.fakes.transfer_engine import TICKET
from tests.kvstore.daemon.cluster import BLOCKS, call, cluster_in, hand_off, offer, wait_for_release
from tests.support.daemons import Control, Worker, all_free, eventually, processes, worker_info
from tests.workers.vllm.handoff.device_ranks import CACHE, DeviceRank

POOL_BYTES = 1 << 20


def frame(body):
    return struct.pack("<I", len(body)) + body


def pack(**fields):
    return frame(msgspec.msgpack.encode(fields))


INVALID_FRAMES = [
    struct.pack("<I", 1 << 31),
    frame(b""),
    frame(b"\xc1"),
    frame(b"\x82\xa1t\x04\xa1x" + b"\x91" * 4000),
    frame(b"\x82\xa1t\x10\xa4name\xa1\xff"),
    pack(t=99),
    pack(t=4, id="one"),
    pack(t=3, id=1, error={"what": "no reason"}),
]


class MockEnd:
    """One end of a channel, which sends anything. Between sidecars (``is_remote``), frames travel in records."""

    def __init__(self, reader, writer, *, is_remote=False):
        self._reader = reader
        self._writer = writer
        self._records = RecordReader(1 << 30) if is_remote else None
        self._received = b""

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        self._writer.close()

    def send(self, *messages):
        data = b"".join(each if isinstance(each, bytes) else encode_frames([each]) for each in messages)
        self._writer.write(seal_record(data) if self._records else data)

    async def _read(self, size):
        while len(self._received) < size:
            if not (data := await self._reader.read(1 << 16)):
                raise ConnectionResetError
            self._received += self._records.read(data) if self._records else data
        data = self._received[:size]
        self._received = self._received[size:]
        return data

    async def receive(self):
        """Return the fields of the next message other than a ping, or None if the channel has ended."""
        try:
            while True:
                [size] = struct.unpack("<I", await self._read(4))
                if (fields := msgspec.msgpack.decode(await self._read(size))) != {"t": 5}:
                    return fields
                self.send(m.Ping())
        except ConnectionError:
            return None


async def connect_as_peer(node):
    target, _, address = (await call(node.control, api.LOCATE_CHANNEL, Empty())).partition("@")
    reader, writer = await asyncio.open_connection(*parse_host_port(address))
    writer.write(encode(StartTls(target)))
    return MockEnd(reader, writer, is_remote=True)


async def connect_as_rank(pool_dir, hello, fd):
    sock = socket.socket(socket.AF_UNIX)
    sock.connect(str(pool_dir / SOCKET_NAME))
    socket.send_fds(sock, [hello], [fd])
    return MockEnd(*await asyncio.open_unix_connection(sock=sock))


async def wait_for_load(agent):
    """Return whether the agent's load has succeeded."""
    async with asyncio.timeout(60):
        while not (ended := agent.take_finished([])).received:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    return not ended.failed


@pytest.fixture
async def cluster(tmp_path):
    async with cluster_in(tmp_path) as cluster:
        cluster.p, cluster.d = [await cluster.sidecar(name, pool_bytes=POOL_BYTES, path=PathPolicy.TCP) for name in "pd"]
        yield cluster


@pytest.fixture
async def engines(cluster):
    return await cluster.engine("p", 1), await cluster.engine("d", 1)


@pytest.fixture
def rpcs(monkeypatch):
    """Counts the unary calls of the ranks and sidecars in this process, apart from those to the directory."""
    counts = Counter()
    original = rpc.call

    def count(channel, method, *arguments, **options):
        counts.update([method.method] * ("Directory" not in method.path))
        return original(channel, method, *arguments, **options)

    monkeypatch.setattr(rpc, "call", count)
    return counts


async def test_each_decode_rank_requests_its_kv_in_one_channel_write_without_an_rpc(cluster, rpcs, monkeypatch):
    prefill = await cluster.engine("p", 2)
    decode = await cluster.engine("d", 4)
    await hand_off(prefill, decode, "first")
    writes = []
    send = Channel.send
    monkeypatch.setattr(Channel, "send", lambda self, batch, *rest: (writes.append(list(batch)), send(self, batch, *rest)))
    rpcs.clear()
    await hand_off(prefill, decode)
    assert [len(messages) for messages in writes if isinstance(messages[0], m.Call)] == [1] * 4
    assert not rpcs


async def test_kv_transfer_staged_in_many_chunks_makes_no_rpc_and_is_logged_and_counted_once(tmp_path, rpcs, caplog, monkeypatch):
    caplog.set_level(logging.INFO)
    counted = []
    monkeypatch.setattr(Exporter, "count_sent", lambda _, traffic, report, error: counted.append((report.request, error)))
    async with cluster_in(tmp_path) as cluster:
        node, _ = [await cluster.sidecar(name, pool_bytes=POOL_BYTES, metrics_listen="127.0.0.1:0") for name in "pd"]
        p, d = [await cluster.stack.enter_async_context(DeviceRank(Control(name, tmp_path))) for name in "pd"]
        for name in ("first", "second"):
            rpcs.clear()
            p.prefill(name, range(20))
            d.load(name, range(20), p)
            await d.until_received(name)
        await p.until(lambda: len(counted) >= 2)
        assert not rpcs
        assert len(d.reports) >= 10
        assert counted == [("first", None), ("second", None)]
        await asyncio.sleep(0)
        assert sum(message.startswith("hand-off request=second") for message in caplog.messages) == 1
        records = (await call(node.control, api.GET_STATUS, Empty())).handoffs
        assert [record.report.bytes for record in records] == [20 * CACHE.block_bytes] * 2
        assert (await call(node.control, api.GET_HANDOFF, "second")).bytes == 20 * CACHE.block_bytes


async def test_handoff_reports_are_bounded_and_a_reused_request_id_starts_a_new_report(monkeypatch):
    monkeypatch.setattr(connector, "_MAX_REQUESTS", 4)
    table = connector.Outcomes()
    report = m.HandoffReport("r", TICKET.target, TICKET.target, "tcp", 1, 100, 1, 0.0, 0.0)

    def send(name, num_segments):
        for number in range(num_segments):
            table.track(0, m.Send(name, number=number), TICKET, lambda _: None)(m.Answer(reports=(report,)))

    for num_segments in (3, 2):
        send("r", num_segments)
        assert (await table.get_handoff("r", None)).bytes == 100 * num_segments
    send("long", 4)
    with pytest.raises(StaleGrantError):
        await table.get_handoff("r", None)


async def test_unreachable_data_port_fails_loads_and_is_named_until_it_opens(cluster, engines, monkeypatch):
    monkeypatch.setattr(peers, "_RETRY_SECONDS", 0.01)
    prefill, decode = engines
    [(agent, _)] = decode
    call_rpc = peers.Peers.call_rpc

    async def locate_elsewhere(self, address, method, *arguments):
        if method is api.LOCATE_CHANNEL:
            return f"p+{VERSION}@{closed}"
        return await call_rpc(self, address, method, *arguments)

    async def is_named():
        return any(node.unreachable_peers for node in await cluster.directory.nodes())

    async def is_forgotten():
        return not await is_named()

    with socket.socket() as unreachable, monkeypatch.context() as firewall:
        unreachable.bind(("127.0.0.1", 0))
        closed = f"127.0.0.1:{unreachable.getsockname()[1]}"
        firewall.setattr(peers.Peers, "call_rpc", locate_elsewhere)
        for name in ("first", "second"):
            agent.load([Load(name, offer(prefill, name), BLOCKS, 0)])
            assert not await wait_for_load(agent)
            await wait_for_release(prefill)
        await eventually(is_named, "the fault is announced", 60)
        [warning] = StalledLinks(await cluster.directory.nodes()).list_warnings()
        row = await asyncio.to_thread(network.directory, cluster.target)
        assert f"d cannot reach the data port {closed}" in warning
        assert f"d cannot reach the data port {closed}" in row.why
    await eventually(is_forgotten, "the fault has ended", 60)
    await hand_off(prefill, decode)


async def test_decode_ranks_renew_and_decline_over_the_channel(cluster, rpcs):
    prefill = await cluster.engine("p", 4, keep_seconds=3600)
    decode = await cluster.engine("d", 2)
    await hand_off(prefill, decode, "first")
    rpcs.clear()
    source = offer(prefill, "unwanted")
    for agent, _ in decode:
        agent.begin(StepPlan(renewed=(source,)))
        agent.begin(StepPlan(declined=(source,)))
    await wait_for_release(prefill)
    assert not rpcs


async def test_peer_that_restarts_while_its_channel_opens_is_not_taken_for_unreachable(engines, caplog, monkeypatch):
    call_rpc = peers.Peers.call_rpc

    async def locate_predecessor_once(self, address, method, *arguments):
        if method is api.LOCATE_CHANNEL and predecessors:
            return predecessors.pop()
        return await call_rpc(self, address, method, *arguments)

    monkeypatch.setattr(peers.Peers, "call_rpc", locate_predecessor_once)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        predecessors = [f"p+{VERSION}@127.0.0.1:{closed.getsockname()[1]}"]
        await hand_off(*engines)
    assert not predecessors
    assert "is unreachable" not in caplog.text


async def test_peer_that_sends_an_invalid_frame_is_disconnected_without_affecting_other_handoffs(cluster, engines):
    await hand_off(*engines, "before")
    waiting = m.Call(1, m.AwaitStart("later", early=True))
    requests = [{"name": "x" * 10000}, {"name": "r", "rank": -1}, {"name": "r", "action": 9}, {"name": "r", "seconds": np.nan}]
    for invalid in (*INVALID_FRAMES, encode_frames([waiting] * 2), *(pack(t=2, id=1, request=each) for each in requests)):
        async with await connect_as_peer(cluster.p) as peer:
            peer.send(invalid)
            assert await peer.receive() is None
    await hand_off(*engines)


@pytest.mark.usefixtures("plaintext")
async def test_kv_request_with_an_invalid_destination_fails_without_affecting_later_handoffs(cluster, engines):
    prefill, decode = engines
    await hand_off(prefill, decode, "before")
    session = prefill[0][0].connection.attachment
    pool = decode[0][0].connection.attachment.attached
    good = Ticket(Grant(1, 1, "r", (1, 2, 3), 12, 0), pool.address, cluster.d.endpoint, pool.layout, worker_info().fingerprint)
    grants = [
        {"grant": -1},
        {"epoch": 1 << 40},
        {"request": "r" * 10000},
        {"blocks": (1, 2, -3)},
        {"blocks": (1, 2, 1 << 63)},
        {"blocks": (1, 2, 1000)},
        {"blocks": ()},
        {"tokens": 1 << 31},
        {"cached_tokens": -4},
        {"checksum_every": -1},
    ]
    cases = [(replace(good, grant=replace(good.grant, **fields)), {}) for fields in grants]
    cases += [(good, fields) for fields in ({"seconds": 0.0}, {"seconds": 1e12}, {"pieces": (Piece(*[-1] * 7),)})]
    cases.append((replace(good, endpoint=replace(good.endpoint, tcp="\0"), target=replace(good.target, node="other")), {}))
    huge = replace(good.layout, block_tokens=1 << 24)
    cases.append((replace(good, layout=huge, grant=replace(good.grant, tokens=1 << 24)), {"num_blocks": 1}))
    async with await connect_as_peer(cluster.p) as peer:
        for number, (ticket, fields) in enumerate(cases):
            prefill[0][0].begin(StepPlan((Prompt(f"r{number}", f"r{number}", (BLOCKS,), has_all_tokens=True),)))
            prefill[0][0].end()
            request = m.Send(f"r{number}", **{"num_blocks": 3} | fields)
            peer.send(m.Call(number, request, ticket.grant, encode_pool(ticket)))
            error = (await peer.receive())["error"]
            assert error["reason"] != "internal", (ticket, fields)
        assert "--block-size" in error["hint"]
        peer.send(m.Call(100, m.Send("r", num_blocks=3), good.grant, b"\xff"))
        assert "invalid ticket" in (await peer.receive())["error"]["what"]
    await hand_off(prefill, decode)
    assert prefill[0][0].connection.select_session() is session
    assert not cluster.p.pushes.num_in_flight
    await call(cluster.p.control, api.GET_STATUS, Empty())


@pytest.mark.usefixtures("plaintext")
async def test_invalid_responses_fail_only_the_loads_from_that_peer(cluster, engines):
    """A promise in place of the KV must not pass for its arrival."""
    agent = engines[1][0][0]
    accepted = asyncio.Queue()

    async def accept(reader, writer):
        await reader.readexactly(len(encode(StartTls(f"mock+{VERSION}"))))
        accepted.put_nowait(peer := MockEnd(reader, writer, is_remote=True))
        peer.send(m.Ping())

    async def locate(*_):
        return f"mock+{VERSION}@127.0.0.1:{listener.sockets[0].getsockname()[1]}"

    listener = await cluster.stack.enter_async_context(await asyncio.start_server(accept, "127.0.0.1", 0))
    server = await rpc.new_server([[(api.LOCATE_CHANNEL, locate)]])
    source = Source("engine", (rpc.bind(server, "127.0.0.1:0"),), "r")
    await server.start()
    cluster.stack.push_async_callback(server.stop, 0)
    for invalid in (None, *INVALID_FRAMES):
        agent.load([Load("r", source, BLOCKS, 0)])
        async with await accepted.get() as peer:
            while "grant" not in (request := await peer.receive()):
                pass  # The previous load's decline comes first.
            peer.send(invalid or m.Answer(request["id"], promised=(3,)))
            assert not await wait_for_load(agent)
            assert await peer.receive() is None
    async with await accepted.get() as peer:
        assert (await peer.receive())["request"]["t"] == m.Decline.__struct_config__.tag
    await hand_off(*engines)


async def test_requests_to_a_frozen_peer_fail_at_once_until_it_responds(monkeypatch):
    address = "127.0.0.1:1"
    locations = asyncio.Queue()
    answers = asyncio.Queue()
    ours, frozen = socket.socketpair()
    ours_again, resumed = socket.socketpair()
    before = f"p+{VERSION}@before"
    after = f"p+{VERSION}@after"
    sockets = {before: ours, after: ours_again}
    monkeypatch.setattr(peers.Peers, "call_rpc", lambda *_: locations.get())
    monkeypatch.setattr(peers, "_open_socket", lambda located: (sockets[located], None))
    caller = peers.Peers(None)
    async with asyncio.timeout(20), MockEnd(*await asyncio.open_unix_connection(sock=resumed), is_remote=True) as peer:
        with frozen, monkeypatch.context() as hurried:
            hurried.setattr("kvferry.transfer.exchange.channel._PING_SECONDS", 0.001)
            locations.put_nowait(before)
            for name in ("in flight", "queued"):
                caller.call(address, m.Send(name), TICKET, answers.put_nowait)
                assert "frozen" in (await answers.get()).error.why

        locations.put_nowait(after)
        decline = (await peer.receive())["request"]
        assert (decline["name"], decline["t"]) == ("queued", m.Decline.__struct_config__.tag)
        caller.call(address, m.Send("later"), TICKET, answers.put_nowait)
        caller.flush()
        peer.send(m.Answer((await peer.receive())["id"]))
        assert (await answers.get()).error is None
        await caller.close()


async def test_invalid_messages_of_a_rank_close_only_its_channel(cluster, engines, tmp_path, monkeypatch):
    monkeypatch.setattr("kvferry.kvstore.daemon.attachment.sockets._PAUSE_SECONDS", 0)
    pools = await call(f"unix:{tmp_path}/p/control.sock", api.OPEN_RANK, OpenRank("vllm", 0, 1, 1, False, 1, 1))
    pool_dir = tmp_path / "p" / pools.transfer
    marks = Marks()
    worker = await cluster.stack.enter_async_context(Worker(pool_dir, replace(worker_info(layout=CACHE), target="")))
    cluster.stack.callback(marks.close)
    hello = encode_frames([m.Hello(worker.attached.attachment)])
    with socket.socket() as not_a_file:
        nested = frame(b"\x82\xa1t\x0a\xa1x" + b"\x91" * 4000)
        hellos = [(each, marks.fd) for each in (*INVALID_FRAMES, nested, encode_frames([m.Hello(0)]))]
        for invalid in (*hellos, (hello, not_a_file.fileno())):
            async with await connect_as_rank(pool_dir, *invalid) as rank:
                assert await rank.receive() is None
    offered = m.Offer(1, "r", (2,))
    sequences = [[m.Offer(1, "r", ())], [offered] * 2, [offered, m.Pages(1, 1, 2, m.PageState.ON_DEMAND)], [m.Fill(1, ())]]
    for invalid in (*sequences, *([each] for each in INVALID_FRAMES)):
        async with await connect_as_rank(pool_dir, hello, marks.fd) as rank:
            rank.send(*invalid)
            while await rank.receive() is not None:
                pass
    receive = partial(Receive, "r")
    size = CACHE.block_tokens
    async with await connect_as_rank(pool_dir, hello, marks.fd) as rank:
        for wanted in (receive(size, (-1,), 0, 1), receive(0, (), -size, 1), receive(size, (0,), 0, np.nan)):
            rank.send(m.Fill(1, ((cluster.d.control, m.Send("r")),), wanted))
            assert "cannot be received" in (await rank.receive())["error"]["what"]
    await hand_off(*engines)


async def test_message_that_cannot_be_encoded_closes_the_channel_instead_of_raising():
    ours, theirs = socket.socketpair()
    with theirs:
        closed = asyncio.Event()
        Channel(ours, m.Ping, print, closed.set).send([m.Cancel(1 << 70)])
        await closed.wait()


def test_error_whose_message_is_long_and_invalid_unicode_can_be_encoded_and_decoded():
    message = m.Withdraw(1, ProtocolError("\ud800" * 10000))
    assert isinstance(_get_decoder(m.FromRank).decode(encode_frames([message])[4:]).error, ProtocolError)


async def test_invalid_or_oversized_request_ids_and_salts_do_not_affect_other_requests(cluster):
    prefill, decode = [await cluster.engine(name, 1) for name in "pd"]
    p = prefill[0][0]
    d = decode[0][0]
    sessions = [agent.connection.attachment for agent in (p, d)]
    for number, text in enumerate(["\ud800", "\0\n", "x" * 100_000, "\udfff" * 100_000]):
        for field in ("name", "salt", "request"):
            names = dict.fromkeys(("name", "salt", "request"), f"{field}{number}")
            name, salt, request = (names | {field: text[: m.MAX_NAME] if field == "name" else text}).values()
            p.begin(StepPlan((Prompt(request, name, (BLOCKS,), namespace=salt),)))
            p.end()
            d.load([Load(request, Source("engine", (p.address,), name), BLOCKS, 0)])
            assert await wait_for_load(d), (field, number)
            p.begin(StepPlan(unwanted=(request,)))

            async def is_released(request=request):
                return request in p.take_finished([request]).sent

            await eventually(is_released, "released", 60)
    await hand_off(prefill, decode)
    assert sessions == [agent.connection.select_session() for agent in (p, d)]
    for node in (cluster.p, cluster.d):
        assert not (await call(node.control, api.GET_STATUS, Empty())).holdings


@pytest.mark.slow
@pytest.mark.parametrize("path", ["tcp", "shm"])
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
async def test_lost_prefill_sidecar_fails_loads_and_is_used_again_when_it_is_back(tmp_path, path, fault):
    async with (
        processes(tmp_path, f"--path={path}", pool_bytes=POOL_BYTES) as pair,
        DeviceRank(pair.source, role=Role.PREFILL) as p,  # With both roles, links would also open in the other direction.
        DeviceRank(pair.target, role=Role.DECODE, load_seconds=300) as d,
    ):
        count_files = lambda: len([*Path(f"/proc/{pair.target.process.pid}/fd").iterdir()])  # noqa: E731
        p.prefill("before", [1])
        d.load("before", [1], p)
        await d.until_received("before")
        num_files = count_files()
        with p.device.downloads.paused():
            p.prefill("granted", [2, 3])
            d.load("granted", [2, 3], p)
            d.load("queued", [4, 5], p, early=True)
            await d.until(lambda: d.cache.memory.slots.num_free < 8)
            pair.source.process.send_signal(fault)
            started = time.monotonic()
            await d.until(lambda: d.failed == {"granted", "queued"})
            assert time.monotonic() - started < 25  # 8 s of pings, 2 s for the router, and a margin
        if fault is signal.SIGSTOP:
            pair.source.process.send_signal(signal.SIGCONT)
        else:
            pair.source.kill()
            pair.source.start()
            await pair.source.ready(pair.directory)
        await d.until_free()
        await eventually(partial(all_free, pair.target), "no grant is left", 60)

        async def is_back():
            return await p.follow_sidecar() and "granted" in p.poll().sent

        await eventually(is_back, "the prefill rank is attached", 60)
        await p.until_free()
        p.prefill("after", [6])
        d.load("after", [7], p)
        await d.until_received("after")
        assert np.array_equal(d.kv[:, 7], p.kv[:, 6])
        # Two control connections of the test come and go, and the source opens one when it looks for ranks to link to.
        await d.until(lambda: count_files() <= num_files + 3)


@pytest.mark.slow
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
async def test_prefill_frees_a_prompts_kv_when_the_decode_sidecar_fails_mid_transfer(tmp_path, fault):
    async with (
        processes(tmp_path, pool_bytes=POOL_BYTES) as pair,
        DeviceRank(pair.source, keep_seconds=300) as p,
        DeviceRank(pair.target) as d,
    ):
        d.load("r", [1, 2], p, early=True)
        p.compute("r", [1], [1, 2])
        await d.until(lambda: np.array_equal(d.kv[:, 1], p.kv[:, 1]))
        pair.target.process.send_signal(fault)

        async def has_failed():
            return any(record.error for record in (await pair.source.status()).handoffs)

        await eventually(has_failed, "the hand-off has failed", 60)
        p.compute("r", [2], [1, 2])
        await p.poll("r").until(lambda: p.sent)
        await p.until_free()
        pair.target.kill()


@pytest.mark.slow
@pytest.mark.parametrize("path", ["tcp", "shm"])
async def test_eight_interleaved_prefills_send_all_but_their_last_chunk_while_they_compute(tmp_path, path):
    """The prefills take turns, and the staging pools hold less than a third of their prompts."""
    prompts = {f"r{index}": list(range(10 * index, 10 * index + 10)) for index in range(8)}
    async with (
        processes(tmp_path, f"--path={path}", pool_bytes=POOL_BYTES) as pair,
        DeviceRank(pair.source, 24) as p,
        DeviceRank(pair.target, 24) as d,
    ):

        def has_arrived(blocks):
            return np.array_equal(d.kv[:, blocks], p.kv[:, blocks])

        for name, blocks in prompts.items():
            d.load(name, blocks, p, early=True)
        for first in range(0, 8, 2):
            for name, blocks in prompts.items():
                p.compute(name, chunk := blocks[first : first + 2], blocks)
                await d.until(partial(has_arrived, chunk))  # A step takes longer than a chunk's transfer.
        for name, blocks in prompts.items():
            with p.device.compute.paused():
                p.compute(name, blocks[8:], blocks)
                assert has_arrived(blocks[:8])
                assert name not in d.poll().received
            await d.until_received(name)
            assert has_arrived(blocks)
        assert sum(report.bytes for report in d.reports) == 80 * CACHE.block_bytes
        await asyncio.gather(p.poll(*prompts).until_free(), d.until_free())
