"""A peer that draws what it says and writes from a seed, beside an honest one."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path as FilePath

import numpy as np
import pytest

from kvferry.errors import CancelledByCallerError, StaleGrantError
from kvferry.handoff import Grant
from kvferry.native.status import Status
from kvferry.transfer.grants import GrantState, writable
from kvferry.transfer.regions import Bytes
from kvferry.transfer.verbs.device import Port
from kvferry.transfer.verbs.faults import WorkStatus
from kvferry.types import Epoch
from tests.rdma.raw_peer import SCOPE, WRITE, RawPeer
from tests.transfer.hand_made import COMMAND, MAGIC, WHOLE, landed, tag_of
from tests.transfer.native.native_rig import sealed, with_digest
from tests.transfer.transports.target_rig import LAYOUT, Target

pytestmark = pytest.mark.usefixtures("plaintext")

SEEDS = 36
STEPS = 40
EDGES = (0, 1, 2, 3, 511, 512, 1 << 22, (1 << 22) + 1, (1 << 32) - 1)


class Attacker:
    """``grants``: its own. It knows of ``others``, but not their epochs, and the key of another's mailbox."""

    def __init__(self, target: Target, seed: int, others: list[Grant], mailbox: tuple[int, int, int]) -> None:
        self.target = target
        self.random = random.Random(seed)
        self.grants = [target.gate.open(16) for _ in range(4)]
        self.others = [replace(grant, epoch=Epoch(grant.epoch + 1)) for grant in others]
        self.keys = [(mailbox[0], mailbox[1], 64, others[0])]
        """Address, key, length, and the grant that it is of."""
        self.revoked: dict[Grant, Bytes] = {}

    def live(self, peer: RawPeer) -> None:
        """Until its link is over."""
        self.is_heard = True
        for _ in range(STEPS):
            if peer.is_cut_off():
                return
            with suppress(OSError):  # cut off just now
                self.random.choices([self.ask, self.put, self.tell, self.babble, self.lose], [6, 12, 6, 1, 1])[0](peer)

    def is_open(self, grant: Grant) -> bool:
        with suppress(StaleGrantError):  # it is over
            return self.target.gate.state(grant) is GrantState.GRANTED
        return False

    def ask(self, peer: RawPeer) -> None:
        grant = self.random.choice(self.grants + self.others)
        peer.ask(grant.grant, grant.epoch, self.random.choice([0, 0, 0, 1, 2**32 - 1]))
        ranges = peer.heard()[1] if self.is_heard else ()
        self.keys += [(int(each["address"]), int(each["key"]), int(each["length"]), grant) for each in ranges]

    def put(self, peer: RawPeer) -> None:
        """Mostly where it may."""
        address, key, length, grant = self.random.choice(self.keys[-12:])
        may = grant in self.grants and self.is_open(grant)
        size = self.random.randint(1, length)
        shift = self.random.randint(0, length - size)  # soft RoCE does not look at a window's bounds
        status = peer.put_at(address + shift, key + self.random.choice([0] * 9 + [1]), size)
        assert may or status is not WorkStatus.SUCCESS

    def edge(self, likely: int) -> int:
        return self.random.choice([likely] * 9 + list(EDGES))

    def tell(self, peer: RawPeer) -> None:
        grant = self.random.choice(self.grants + self.others)
        kind = self.random.choice([WRITE] * 9 + [0, SCOPE, 255])
        tag = self.random.choice([tag_of(WHOLE), bytes(16)])
        op = self.edge(self.random.randint(1, 4))
        slices = self.edge(2)
        nbytes = self.edge(LAYOUT.block_bytes // 2)
        command = COMMAND.pack(MAGIC, kind, 0, 0, op, self.edge(0), slices, grant.grant, grant.epoch, 0, tag, 0, 0, nbytes)
        peer.tell(self.edge(self.random.randint(0, 511)), command)

    def babble(self, peer: RawPeer) -> None:
        """A frame of any kind, whole or not: what follows may be taken for the rest of it."""
        self.is_heard = False
        kind = self.random.randrange(8)
        nbytes = self.random.choice(EDGES)
        head = sealed(COMMAND.pack(MAGIC, kind, 0, 0, 1, 0, 1, 1, 1, 0, bytes(16), 0, 0, nbytes))
        frame = head + with_digest(self.random.randbytes(nbytes % 1024))
        peer.sock.sendall(frame[: self.random.randint(1, len(frame))])

    def lose(self, _: RawPeer) -> None:
        """One of its grants."""
        grant = self.random.choice(self.grants)
        if grant not in self.revoked:
            with suppress(StaleGrantError):  # it is over
                self.target.gate.revoke(grant, CancelledByCallerError("given up"))
            self.revoked[grant] = landed(self.target, grant)


@pytest.fixture
def target(tmp_path: FilePath) -> Iterator[Target]:
    with closing(Target.make(tmp_path)) as made:
        yield made


@pytest.mark.parametrize("seed", [pytest.param(n, marks=pytest.mark.extended if n >= 10 else ()) for n in range(SEEDS)])
def test_fuzzing_peer_changes_no_memory_outside_the_blocks_that_it_may_write(target: Target, port: Port, seed: int) -> None:
    shadow = target.arena.bytes.copy()
    with RawPeer(target, port) as honest:
        others = [target.gate.open(16) for _ in range(3)]
        attacker = Attacker(target, seed, others, honest.rail.mailbox)
        for grant in others:
            with RawPeer(target, port) as peer:
                attacker.live(peer)
            assert honest.write(grant, WHOLE) is Status.OK
            target.gate.wait_complete(grant)
            assert np.array_equal(landed(target, grant), honest.arena.bytes[: LAYOUT.block_bytes])
        for grant, pages in attacker.revoked.items():
            assert np.array_equal(landed(target, grant), pages)
        for grant in others + attacker.grants:
            owed = writable(LAYOUT, grant)
            for start, length in zip(owed.offsets.tolist(), owed.lengths.tolist(), strict=True):
                shadow[start : start + length] = target.arena.bytes[start : start + length]
        assert np.array_equal(target.arena.bytes, shadow)
