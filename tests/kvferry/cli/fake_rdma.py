"""Stand-ins for the RDMA adapters and trial transfers of ``kvferry doctor``."""

from __future__ import annotations

from kvferry.transfer.verbs.address import QueueAddress
from kvferry.transfer.verbs.device import Gid, Port


class FakeAdapter:
    def __init__(self, port: Port) -> None:
        self.port = port

    def close(self) -> None:
        pass


class FakeTrial:
    """Between devices that work."""

    def __init__(self, adapter: FakeAdapter, gid: Gid) -> None:
        self.port = adapter.port
        self.address = QueueAddress(7, 0, gid.raw, 0, 4096, 16)

    def connect(self, peer: QueueAddress) -> tuple[int, int]:
        return 1 << 40, peer.qp_number

    def write_and_read(self, landing: int, key: int) -> None:
        assert (landing, key) == (1 << 40, 7)

    def close(self) -> None:
        pass
