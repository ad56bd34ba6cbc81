"""A relay in front of a sidecar's data port flips bits. The result is a miss or a retry, never wrong KV."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random

import numpy as np
import pytest

from kvferry.config import PathPolicy
from kvferry.errors import ChecksumMismatchError, Reason
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.replication import peer_reader
from kvferry.kvstore.daemon.tiers.costs import CostModel
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.types import OwnerId, Role
from kvferry.workers.client import AsyncClient
from tests.kvstore.daemon.local_sidecars import store
from tests.kvstore.daemon.replication.peers import patient  # noqa: F401 (an autouse fixture)
from tests.kvstore.directory.holders import draw_keys
from tests.support.daemons import LocalStore, Worker, all_free, directory_server, eventually, worker_info
from tests.transfer.cut_proxy import CutProxy

NUM_READS = 20
NUM_BLOCKS = 4


@dataclass
class Fleet:
    """Two sidecars with default checks. ``relays`` has the relay in front of each one's data port, by node name."""

    source: LocalStore
    reader: LocalStore
    relays: dict[str, CutProxy]
    directory: EmbeddedDirectory


class Flip:
    """Flips one bit in the first piece of a stream that contains ``pattern``."""

    def __init__(self, pattern: bytes, seed: int = 0) -> None:
        self.is_done = False
        self._pattern = pattern
        self._random = Random(seed)

    def __call__(self, data: bytes) -> bytes:
        start = data.find(self._pattern)
        if self.is_done or start < 0:
            return data
        self.is_done = True
        damaged = bytearray(data)
        damaged[start + self._random.randrange(len(self._pattern))] ^= 1 << self._random.randrange(8)
        return bytes(damaged)


@pytest.fixture
async def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Fleet]:
    monkeypatch.setattr(peer_reader, "_COOLDOWN_SECONDS", 0.0)  # Otherwise only one read in 3 s would reach the relay.
    monkeypatch.setattr(CostModel, "computed", lambda *_: None)  # Nothing is computed here, which would beat any read.
    address = tmp_path / "directory.sock"
    async with directory_server(address, knows_blocks=True) as directory, contextlib.AsyncExitStack() as stack:
        sidecars = []
        relays = {}
        for name in ("source", "reader"):
            with socket.create_server(("127.0.0.1", 0)) as unused:
                listen = f"127.0.0.1:{unused.getsockname()[1]}"
                relays[name] = stack.enter_context(contextlib.closing(CutProxy(listen)))
            sidecar = LocalStore(name, tmp_path, f"unix:{address}", PathPolicy.TCP, 1 << 20)
            sidecar._config = replace(
                sidecar._config, data_listen=listen, data_advertise=relays[name].address, store_bytes=4 << 20
            )
            await sidecar.start()
            stack.push_async_callback(sidecar.close)
            sidecars.append(sidecar)
        yield Fleet(sidecars[0], sidecars[1], relays, directory)


async def wait_until_listed(fleet: Fleet, keys: list[BlockKey]) -> None:
    async def is_listed() -> bool:
        return any(replica.blocks == len(keys) for replica in await fleet.directory.locate(keys))

    await eventually(is_listed, "listed", 30)


async def read_prefix(worker: Worker, keys: list[BlockKey]) -> np.ndarray:
    """Return the KV that a lookup finds."""
    found = await worker.acquire(OwnerId("lookup"), len(keys) + 1, keys)
    pages = worker.tokens(found.blocks, found.cached_blocks * worker.layout.block_tokens)
    await worker.release(OwnerId("lookup"))
    return pages


async def count_damage(sidecar: LocalStore) -> int:
    refusals = (*sidecar.primary.status().refusals, *(await sidecar.status()).refusals)
    return sum(each.count for each in refusals if each.reason == Reason.CHECKSUM_MISMATCH.value)


async def test_flipped_bit_in_each_of_20_peer_reads_gives_a_miss_and_is_not_cached(fleet: Fleet) -> None:
    async with (
        Worker(fleet.source.socket_dir, worker_info(Role.DECODE)) as source,
        Worker(fleet.reader.socket_dir, worker_info(Role.PREFILL)) as reader,
    ):
        for number in range(NUM_READS):
            keys = draw_keys(f"prompt {number}", NUM_BLOCKS)
            pages = await store(source, "chat", keys, seed=number)
            await wait_until_listed(fleet, keys)
            token = pages[number % len(pages), number % 2, number % pages.shape[2]]
            fleet.relays["reader"].transform = flip = Flip(token.tobytes(), number)
            found = await read_prefix(reader, keys)
            assert flip.is_done
            assert np.array_equal(found, pages[:, :, : found.shape[2]]), "the read returned wrong KV"
            assert np.array_equal(await read_prefix(reader, keys), pages), "the next read brings the right KV"
        status = await fleet.reader.status()
        assert sum(each.reads for each in status.reads if each.outcome == Reason.CHECKSUM_MISMATCH.value) == NUM_READS
        assert await count_damage(fleet.reader) == NUM_READS
        await eventually(lambda: all_free(fleet.reader), "free")


async def test_flipped_bit_in_a_value_is_never_returned(fleet: Fleet) -> None:
    value = Random(1).randbytes(5000)
    async with AsyncClient(None, fleet.source.socket_dir) as writer, AsyncClient(None, fleet.reader.socket_dir) as reader:
        await writer.put_values(["key"], [value])
        fleet.relays["reader"].transform = flip = Flip(value[3000:3016])

        async def has_value() -> bool:
            [found] = await reader.get_values(["key"])
            assert found in (None, value)
            return found is not None

        await eventually(has_value, "read", 30)
    assert flip.is_done


@pytest.mark.parametrize(
    ("relay", "find_pattern"),
    [("source", lambda keys: keys[-1]), ("reader", lambda _: b"KVB1"), ("reader", lambda _: b'"block_tokens"')],
    ids=["request", "frame header", "handshake"],
)
@pytest.mark.usefixtures("plaintext")
async def test_flipped_bit_outside_the_kv_is_counted_and_the_read_recovers(
    fleet: Fleet, relay: str, find_pattern: Callable[[list[BlockKey]], bytes]
) -> None:
    keys = draw_keys("prompt", NUM_BLOCKS)
    fleet.relays[relay].transform = flip = Flip(find_pattern(keys))
    async with (
        Worker(fleet.source.socket_dir, worker_info(Role.DECODE)) as source,
        Worker(fleet.reader.socket_dir, worker_info(Role.PREFILL)) as reader,
    ):
        pages = await store(source, "chat", keys, seed=1)
        await wait_until_listed(fleet, keys)

        async def has_prefix() -> bool:
            found = await read_prefix(reader, keys)
            assert np.array_equal(found, pages[:, :, : found.shape[2]])
            return found.shape == pages.shape

        await eventually(has_prefix, "read", 30)
        assert flip.is_done
        assert await count_damage(getattr(fleet, relay)) == 1


async def test_flipped_bit_fails_a_transfer_at_both_ends(fleet: Fleet) -> None:
    owner = OwnerId("prompt")
    num_tokens = 16
    async with (
        Worker(fleet.source.socket_dir, worker_info(Role.PREFILL)) as prefill,
        Worker(fleet.reader.socket_dir, worker_info(Role.DECODE)),
    ):
        blocks = (await prefill.acquire(owner, NUM_BLOCKS)).blocks
        prefill.fill(blocks, seed=1)
        fleet.relays["reader"].transform = Flip(prefill.tokens(blocks, num_tokens)[1, 0, 9].tobytes())
        ticket = fleet.reader.open_grant("r", num_tokens)
        with pytest.raises(ChecksumMismatchError):
            await fleet.source.send(owner, ticket)
        with pytest.raises(ChecksumMismatchError):
            await fleet.reader.await_grant(ticket)
        await eventually(lambda: all_free(fleet.reader), "free")
