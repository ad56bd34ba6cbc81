"""A daemon among peers that send nonsense to its data port, drawn from a seed. Its other one: ``test_hostile_calls``.

It lives on, changes no byte outside of the grant they had, counts each thing it refused by its reason, and the grant that was
live all the while then takes a right hand-off.
"""

from __future__ import annotations

import asyncio
import mmap
import os
import socket
import struct
from dataclasses import replace
from pathlib import Path as FilePath

import numpy as np
import pytest

from kvferry.control import Receive
from kvferry.errors import Reason
from kvferry.handoff import Grant, Ticket
from kvferry.native.status import Status
from kvferry.node import Port, Refusal
from kvferry.transfer.plan import extents
from kvferry.transfer.protocol.wire import HEAD_BYTES, Refuse, encode
from kvferry.types import BlockId, Epoch, GrantId, OwnerId, Path, RequestId
from tests.kvstore.daemon.refusals import Scene, all_is_counted, scene
from tests.support.daemons import FINGERPRINT
from tests.transfer.hand_made import WHOLE
from tests.transfer.native.native_rig import NOTE, WRITE, command, with_digest

SEEDS = range(1, 4)
TOKENS = 8
REFUSED: dict[Status, Reason | Refusal] = {
    Status.STALE_WINDOW: Reason.STALE_GRANT,
    Status.OUTSIDE_WINDOW: Refusal.OUTSIDE_GRANT,
    Status.OUT_OF_RANGE: Refusal.OUTSIDE_MEMORY,
}
PATHS = (Path.TCP, Path.SHM)


def greeting(world: Scene, path: Path) -> None:
    """One that is none, is cut, is too long, is of another version, or has a wrong byte: each is refused once."""
    random = world.random
    with world.peer(path) as peer:
        hello = encode(peer.hello())
        beside = [*peer.ring, peer.arena.fd] if path is Path.SHM else []
        wrong = random.randrange(len(hello))
        data = random.choice(
            [
                random.randbytes(random.randrange(1, 100)),
                hello[: random.randrange(1, len(hello))],
                hello[: HEAD_BYTES - 4] + struct.pack("<I", random.randrange(1 << 17, 1 << 32)),
                hello[:4] + b"%02d" % random.randrange(10, 100) + hello[6:],
                hello[:wrong] + random.randbytes(1) + hello[wrong + 1 :],
            ]
        )
        socket.send_fds(peer.sock, [data], beside)
        peer.sock.shutdown(socket.SHUT_WR)
        answer = peer.answer()
    if isinstance(answer, Refuse):
        world.wrong(Port.DATA, answer.error.reason)
    else:  # it was cut short, or good by chance, and its link broke off
        world.wrong(Port.DATA, Refusal.INCOMPLETE)


def writes(world: Scene, path: Path, grant: Grant) -> None:
    """In the name of other grants and epochs, and to bytes beside those granted: none lands."""
    random = world.random
    layout = world.receiver.layout
    granted = extents(layout, grant.blocks, replace(WHOLE, tokens=TOKENS))
    with world.peer(path).greet() as peer:
        for _ in range(20):
            name = grant
            offsets = granted.offsets.copy()
            match random.randrange(4):
                case 0:
                    name = replace(grant, grant=GrantId(random.getrandbits(64)))
                case 1:
                    name = replace(grant, epoch=Epoch(grant.epoch ^ 1 << random.randrange(32)))
                case 2:
                    offsets[random.randrange(len(offsets))] += random.choice([-1, 1, layout.page_bytes, -layout.page_bytes])
                case _:
                    offsets[random.randrange(len(offsets))] = random.randrange(64 << 10, 1 << 62)
            status = peer.put(name, WHOLE, offsets, granted.lengths)
            world.wrong(Port.DATA, REFUSED[status])
        peer.link.end()


def frames(world: Scene, grant: Grant) -> None:
    """Commands on a stream that contradict themselves, or stop half-way: each ends its link."""
    random = world.random
    stale = {"op": 1, "slices": 1, "window": grant.grant ^ 1 << 50, "epoch": grant.epoch, "count": 1}
    extent = with_digest(struct.pack("<QQ", random.randrange(1 << 15), 1000))
    cases: list[tuple[bytes, Reason | Refusal]] = [
        (command(WRITE, first=random.getrandbits(16)), Reason.PROTOCOL),
        (random.randbytes(random.randrange(72, 4000)), Refusal.INCOMPLETE),
        (command(random.randrange(7, 256), **stale, nbytes=1000) + extent, Reason.PROTOCOL),
        (command(WRITE, **stale, nbytes=random.randrange(1000)) + extent, Reason.PROTOCOL),
        (command(WRITE, **stale, nbytes=random.randrange(17 << 20, 1 << 64)), Reason.PROTOCOL),
        (command(WRITE, **{**stale, "count": random.randrange(1025, 1 << 32)}), Reason.PROTOCOL),
        (command(WRITE, **{**stale, "op": 0}, nbytes=1000) + extent + bytes(1000), Reason.PROTOCOL),
        (command(NOTE, nbytes=random.randrange(1 << 17, 1 << 64)), Reason.PROTOCOL),
        (command(NOTE, nbytes=40) + with_digest(random.randbytes(40)), Reason.PROTOCOL),
        (random.randbytes(random.randrange(1, 72)), Refusal.INCOMPLETE),
        (command(NOTE, nbytes=40) + random.randbytes(30), Refusal.INCOMPLETE),
        (command(WRITE, **stale, nbytes=1000) + extent + bytes(random.randrange(1000)), Refusal.INCOMPLETE),
    ]
    world.wrong(Port.DATA, Reason.STALE_GRANT)  # the last one, before it broke off
    world.wrong(Port.DATA, Reason.CHECKSUM_MISMATCH)  # the random bytes that are as long as a header
    for data, reason in cases:
        with world.peer(Path.TCP).greet() as peer:
            peer.sock.sendall(data)
            if reason is Reason.PROTOCOL:
                peer.sock.settimeout(10)
                assert closed(peer.sock), "it ends the link by itself"
        world.wrong(Port.DATA, reason)


def closed(sock: socket.socket) -> bool:
    try:
        return not sock.recv(1)
    except ConnectionResetError:
        return True


def scribbled_ring(world: Scene) -> None:
    """The ring that a peer shares is full of nonsense."""
    with world.peer(Path.SHM).greet() as peer:
        ring, event, _ = peer.ring
        with mmap.mmap(ring, os.fstat(ring).st_size) as memory:
            memory[4096:] = world.random.randbytes(len(memory) - 4096)
            struct.pack_into("<Q", memory, 64, world.random.randrange(1, 1 << 64))  # how much of it is to be read
        os.eventfd_write(event, 1)
        peer.sock.settimeout(10)
        assert closed(peer.sock)
    world.wrong(Port.DATA, Reason.PROTOCOL)


@pytest.mark.slow
@pytest.mark.usefixtures("plaintext")
@pytest.mark.parametrize("seed", SEEDS)
async def test_invalid_peer_data_changes_nothing_and_is_counted(
    tmp_path: FilePath, seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    async with scene(tmp_path, seed, has_rank=True) as world:
        target = world.target
        receiver = world.receiver
        sender = world.sender
        receiver.arena.array[:] = np.frombuffer(world.random.randbytes(len(receiver.arena.array)), np.uint8)
        node = target.node
        grant = node.holds.receive(Receive(RequestId("live"), TOKENS, (BlockId(5), BlockId(6)), 0, 60.0))
        ticket = Ticket(grant, node.address, node.endpoint, receiver.layout, FINGERPRINT)
        before = receiver.arena.array.copy()

        def all_of_it() -> None:
            for path in PATHS:
                for _ in range(60):
                    greeting(world, path)
                writes(world, path, ticket.grant)
            frames(world, ticket.grant)
            scribbled_ring(world)

        await asyncio.to_thread(all_of_it)
        await all_is_counted(world)
        assert len(world.sent) >= 6, "the seed draws of most kinds"

        assert np.array_equal(receiver.arena.array, before)

        blocks = (await sender.acquire(OwnerId("live/prefill"), 2)).blocks
        sender.fill(blocks, seed)
        await world.source.send("live/prefill", ticket)
        assert await node.incoming.await_grant(grant.grant, grant.epoch) == ticket.grant.blocks
        assert np.array_equal(receiver.tokens(ticket.grant.blocks, TOKENS), sender.tokens(blocks, TOKENS))
        assert "Traceback" not in caplog.text
