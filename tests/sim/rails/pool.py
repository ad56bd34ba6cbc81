"""The data plane of one sidecar pool, wired as the sidecar does it, with a check of every byte of its memory."""

import contextlib
from random import Random

import numpy as np

from kvferry.clock import SystemClock
from kvferry.common.refusals import Refusals
from kvferry.config import PathPolicy
from kvferry.config.rdma_settings import Protection, RdmaSettings
from kvferry.handoff import DataEndpoint, Ticket
from kvferry.layout import DType, Layout
from kvferry.transfer.engine import Engine
from kvferry.transfer.grants import Completed, FreeBlocks
from kvferry.transfer.integrity.checksummer import Checksummer
from kvferry.transfer.protocol.wire import Identity
from kvferry.transfer.receiver import Receiver
from kvferry.transfer.regions import Regions
from kvferry.transfer.transports.paths import transports
from kvferry.transfer.transports.tcp import TcpOptions
from kvferry.transfer.verbs.adapters import allowed_ports
from kvferry.transfer.verbs.dmabuf_region import DmaBuf
from kvferry.transfer.verbs.pieces import plan_pieces
from kvferry.transfer.verbs.watcher import PortWatcher
from kvferry.types import Path
from tests.sim.rails.kernel import STANDIN
from tests.transfer.transports.target_rig import FINGERPRINT, SharedArena, TableGate, address

LAYOUT = Layout(layers=2, tensors=1, heads=1, head_dim=32, dtype=DType.FLOAT32, block_tokens=16, blocks=16)
PAGE_BYTES = 4096
_WITH_FALLBACK = PathPolicy((Path.RDMA, Path.TCP))


class CheckedGate(TableGate):
    """Zeroes a grant's block as soon as the engine could use it. Any other value after that is a late write."""

    def __init__(self, regions, pages, violations):
        super().__init__(LAYOUT, SystemClock(), regions, 0)
        self._pages = pages
        self._violations = violations
        self.source = self.open(LAYOUT.block_tokens, seconds=1e9).blocks  # No peer learns of this grant.

    def _do(self, commands):
        for command in commands:
            if isinstance(command, Completed):
                (block,) = command.grant.blocks
                if (self._pages[:, block] != make_content(command.grant)).any():
                    self._violations.append("a hand-off completed with wrong bytes")
                self._pages[:, block] = 0
            elif isinstance(command, FreeBlocks) and int(command.owner.removeprefix("grant/")) not in self.completed:
                self._pages[:, self._owned[command.owner][0]] = 0
        super()._do(commands)

    def conclude(self, grant, sender_error, seconds):
        """Wait for a grant to end, and return its error or None."""
        with self._changed:
            if sender_error and not self.is_over(grant):
                self.revoke(grant, sender_error)
            assert self._changed.wait_for(lambda: self.is_over(grant), seconds), "the receiver never learned of a hand-off's end"
            if grant.grant not in self.failed:
                self.adopt(grant)
            return self.failed.get(grant.grant)

    def check_free_blocks(self):
        assert not self._pages[:, self.free].any(), "a late write landed"

    def count_held(self):
        return LAYOUT.blocks - len(self.free) - len(self.source)


def make_content(grant):
    return grant.grant % 250 + 1


class Pool:
    """With ``is_direct``, its memory is a dma-buf that only RDMA reaches, like a KV cache on the direct path.

    With ``is_growing``, it is a store that registers each block just before its first use, and so keeps replacing its pieces.
    """

    def __init__(self, host, life, random, violations, *, is_direct, is_growing, gpu):
        STANDIN.sim_enter_host(host)
        self.host = host
        self.address = address("ab"[host], life)
        self.num_streams = random.choice([1, 2, 2, 2, 4])
        self.settings = RdmaSettings(protection=random.choice(list(Protection)), timeout=random.choice([14, 14, 14, 16]))
        self._stack = contextlib.ExitStack()
        self.close = self._stack.close

        arena = self._own(SharedArena(LAYOUT.pool_bytes))
        self.pages = arena.bytes.reshape(LAYOUT.layers, LAYOUT.blocks, -1)
        regions = self._own(Regions(ports=allowed_ports(_WITH_FALLBACK, np.zeros(64, np.uint8), self.settings)))
        if is_direct:
            regions.register_dma_bufs([DmaBuf(arena.fd, 0, LAYOUT.pool_bytes, True)], [(0, LAYOUT.pool_bytes, 0, 0)])
        else:
            regions.register(arena.bytes, arena.fd, is_sparse=is_growing)
        self._regions = regions
        self._ranges = set() if is_growing and not is_direct else None
        regions.adapters.steering.gpu = gpu
        PortWatcher().follow(regions.adapters, self.settings)

        self.gate = CheckedGate(regions, self.pages, violations)
        self._own(self.gate.checks)
        self._grow(self.gate.source)
        receiver = self._own(Receiver(self.address, FINGERPRINT, LAYOUT, regions, self.gate, None, "127.0.0.1:0", Refusals()))
        self._endpoint = DataEndpoint(self.address.node, "", f"127.0.0.1:{receiver.tcp_port}")

        clock = SystemClock()
        paths = transports(Identity(self.address, LAYOUT, FINGERPRINT), regions, clock, TcpOptions(self.num_streams))
        policy = PathPolicy((Path.RDMA,)) if is_direct else _WITH_FALLBACK
        checks = None if is_direct else Checksummer(LAYOUT, regions, 0)
        self.engine = self._own(Engine(self.address, LAYOUT, paths, policy, self.address.node, clock, Random(), checks=checks))

    def _own(self, resource):
        self._stack.callback(resource.close)
        return resource

    def _grow(self, blocks):
        if self._ranges is None:
            return
        (block,) = blocks
        starts = [LAYOUT.page_offset(layer, 0, block) for layer in range(LAYOUT.layers)]
        ranges = {(start - start % PAGE_BYTES, PAGE_BYTES) for start in starts}
        if not ranges <= self._ranges:
            self._regions.extend(0, sorted(ranges))
            self._ranges |= ranges

    def count_pieces(self):
        return 1 if self._ranges is None else len(plan_pieces(self._ranges))

    def open_grant(self, *, has_checksums):
        self.gate.check_free_blocks()
        assert self.gate.free, "all blocks stay quarantined"
        grant = self.gate.open(LAYOUT.block_tokens, checksum_every=int(has_checksums))
        self._grow(grant.blocks)
        return Ticket(grant, self.address, self._endpoint, LAYOUT, FINGERPRINT)
