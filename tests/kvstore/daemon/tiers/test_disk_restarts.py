"""A real daemon with a disk: its blocks outlive it, whatever happened to the files, and nothing else suffers."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import time
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import TypeAlias

import numpy as np
import numpy.typing as npt
import pytest

from kvferry.cli import main
from kvferry.common.protocol.restores import RESTORE_SECONDS
from kvferry.control import FindBlocks, ListPrompts
from kvferry.errors import ConfigError
from kvferry.keys import BlockKey, Namespace, block_keys
from kvferry.kvstore.disk.records import DESCRIPTION_BYTES, read_records
from kvferry.node import DiskUse
from kvferry.proto.codec import api
from kvferry.stored import StoredPrompts
from kvferry.types import OwnerId
from tests.support.daemons import (
    FINGERPRINT,
    LAYOUT,
    StoreDaemon,
    Worker,
    all_free,
    directory_server,
    eventually,
    open_store,
    worker_info,
)

Content: TypeAlias = npt.NDArray[np.float32]

BLOCKS = 6
TOKENS = list(range(BLOCKS * LAYOUT.block_tokens))
KEYS = block_keys(Namespace(""), FINGERPRINT, LAYOUT.block_tokens, TOKENS)
OTHERS = block_keys(Namespace("other"), FINGERPRINT, LAYOUT.block_tokens, TOKENS)
POOL_BLOCKS = 16
SLOT_BYTES = 4096


@contextlib.asynccontextmanager
async def daemon(
    folder: Path, disk_bytes: int = 64 * SLOT_BYTES, write: str = "through"
) -> AsyncIterator[tuple[StoreDaemon, Worker]]:
    """One life of the daemon, which ends by kill -9, with a worker."""
    socket = folder / "directory.sock"
    async with directory_server(socket, knows_blocks=True) as directory:
        flags = (f"--disk-dir={folder / 'disk'}", f"--disk-bytes={disk_bytes}", f"--disk-write={write}")
        running = StoreDaemon("p", folder, f"unix:{socket}", *flags, pool_bytes=POOL_BLOCKS * LAYOUT.block_bytes)
        try:
            await running.ready(directory)
            async with Worker(running.socket_dir, worker_info()) as worker:
                yield running, worker
                running.kill()
        finally:
            await running.close()


async def started(running: StoreDaemon) -> None:
    async def is_ready() -> bool:
        return "ready for an engine" in running.log.read_text()

    await eventually(is_ready, "started", seconds=30.0)


@contextlib.asynccontextmanager
async def neighbour(folder: Path) -> AsyncIterator[tuple[StoreDaemon, Worker]]:
    """Another daemon beside a living one, without a disk, and its worker."""
    running = StoreDaemon("q", folder, f"unix:{folder / 'directory.sock'}", pool_bytes=POOL_BLOCKS * LAYOUT.block_bytes)
    try:
        await started(running)
        async with Worker(running.socket_dir, worker_info()) as worker:
            yield running, worker
    finally:
        await running.close()


async def store(worker: Worker, keys: Sequence[BlockKey], seed: int = 1, owner: str = "r/prefill") -> Content:
    """Compute blocks, and let go of them; their content."""
    held = await worker.acquire(OwnerId(owner), len(keys), keys)
    worker.fill(held.blocks, seed)
    content = worker.tokens(held.blocks, len(keys) * LAYOUT.block_tokens)
    await worker.seal(OwnerId(owner), held.blocks, keys)
    await worker.release(OwnerId(owner))
    return content


async def written(folder: Path, blocks: int) -> None:
    """Wait until the index names that many blocks."""

    async def there() -> bool:
        path = folder / "disk" / "index"
        return path.exists() and len(list(read_records(path.read_bytes()[DESCRIPTION_BYTES:]))) == blocks

    await eventually(there, "written")


async def empty_memory(running: StoreDaemon, worker: Worker) -> None:
    """Use every block of the pool once."""
    await worker.acquire(OwnerId("greedy/prefill"), POOL_BLOCKS)
    await worker.release(OwnerId("greedy/prefill"))
    assert (await running.status()).pool.cached == 0


async def restored(worker: Worker, keys: Sequence[BlockKey] = KEYS) -> Content:
    """What the daemon still has of ``keys``. One that stood still may have given its disk up, and is asked again."""
    begun = time.monotonic()
    found = await cached(worker, keys)
    return found if time.monotonic() - begun < RESTORE_SECONDS else await cached(worker, keys)


async def cached(worker: Worker, keys: Sequence[BlockKey]) -> Content:
    owner = OwnerId("again/prefill")
    held = await worker.acquire(owner, len(keys), keys)
    found = worker.tokens(held.blocks, held.cached_blocks * LAYOUT.block_tokens)
    await worker.release(owner)
    return found


@pytest.mark.extended
async def test_blocks_outlive_a_daemon_that_is_killed(tmp_path: Path) -> None:
    async with daemon(tmp_path) as (_, worker):
        content = await store(worker, KEYS)
        await written(tmp_path, BLOCKS)
    async with daemon(tmp_path) as (_, worker):
        assert np.array_equal(await restored(worker), content)
        other = await store(worker, OTHERS, seed=2)
        await written(tmp_path, 2 * BLOCKS)
    async with daemon(tmp_path) as (running, worker):
        assert np.array_equal(await restored(worker, OTHERS), other)
        assert np.array_equal(await restored(worker), content)
        assert await all_free(running)


@pytest.mark.extended
async def test_blocks_evicted_from_memory_are_restored_from_disk(tmp_path: Path) -> None:
    async with daemon(tmp_path) as (running, worker):
        content = await store(worker, KEYS)
        await written(tmp_path, BLOCKS)
        await empty_memory(running, worker)
        assert np.array_equal(await restored(worker), content)


async def found(running: StoreDaemon, keys: Sequence[BlockKey]) -> tuple[int, int]:
    """How many blocks people are told of, with the disk and without."""
    with_disk = FindBlocks(tuple(keys), disk=True)
    in_memory = FindBlocks(tuple(keys))
    return await running.ask(api.FIND_BLOCKS, with_disk), await running.ask(api.FIND_BLOCKS, in_memory)


async def listed(running: StoreDaemon) -> list[tuple[BlockKey, int, bool]]:
    told: StoredPrompts = await running.ask(api.LIST_PROMPTS, ListPrompts("", 9, disk=True))
    return [(prompt.key, prompt.blocks, prompt.on_disk) for prompt in told.prompts]


async def indexed(running: StoreDaemon) -> None:
    """Wait until the daemon has read what is on its disk."""

    async def there() -> bool:
        return (await running.status()).disk is not None

    await eventually(there, "indexed")


async def test_eviction_also_removes_blocks_that_are_only_on_disk(tmp_path: Path) -> None:
    """But for what others have stored, on disk alone, or in memory."""
    beside = [*KEYS[:2], *OTHERS[2:4]]
    async with daemon(tmp_path) as (running, worker):
        await store(worker, KEYS)
        content = await store(worker, beside, seed=2)
        await written(tmp_path, BLOCKS + 2)
        await empty_memory(running, worker)
        assert (await found(running, KEYS), await found(running, beside)) == ((BLOCKS, 0), (4, 0))
    async with daemon(tmp_path) as (running, worker):
        await indexed(running)
        assert await listed(running) == [(beside[-1], 4, True), (KEYS[-1], BLOCKS, True)]
        await restored(worker, beside)
        assert await listed(running) == [(beside[-1], 4, False), (KEYS[-1], BLOCKS, True)]
        assert await running.ask(api.EVICT_PROMPT, KEYS[-1].hex()[:12]) == BLOCKS - 2
        assert await running.ask(api.EVICT_PROMPT, KEYS[-1].hex()[:12]) == 0, "it is gone"
        assert (await found(running, KEYS))[0] == 2
    async with daemon(tmp_path) as (running, worker):
        await indexed(running)
        assert await listed(running) == [(beside[-1], 4, True)]
        assert (await restored(worker)).shape[2] == 2 * LAYOUT.block_tokens
        assert np.array_equal((await restored(worker, beside))[:, :, -8:], content[:, :, -8:])


@pytest.mark.extended
async def test_evicting_a_prompt_keeps_the_disk_copies_of_blocks_that_a_request_is_using(tmp_path: Path) -> None:
    async with daemon(tmp_path) as (running, worker):
        await store(worker, KEYS)
        await written(tmp_path, BLOCKS)
        await empty_memory(running, worker)
        await worker.acquire(OwnerId("user/prefill"), 2, KEYS[:2])
        assert await running.ask(api.EVICT_PROMPT, KEYS[-1].hex()) == BLOCKS - 2
        await worker.release(OwnerId("user/prefill"))
        await empty_memory(running, worker)
        assert await found(running, KEYS) == (2, 0)
        assert await running.ask(api.EVICT_PROMPT, KEYS[1].hex()) == 2
        await written(tmp_path, 0)


@pytest.mark.extended
async def test_write_back_policy_writes_blocks_to_disk_only_when_the_memory_pool_is_nearly_full(tmp_path: Path) -> None:
    """And the rest is lost when the daemon is killed."""
    async with daemon(tmp_path, write="back") as (_, worker):
        content = await store(worker, KEYS)
        await store(worker, OTHERS)
        last = block_keys(Namespace("last"), FINGERPRINT, LAYOUT.block_tokens, TOKENS)
        await store(worker, last[:2])  # 14 of 16 blocks, of which 12 may be unwritten
        await written(tmp_path, 2)
    async with daemon(tmp_path, write="back") as (_, worker):
        assert np.array_equal(await restored(worker), content[:, :, : 2 * LAYOUT.block_tokens])
        assert not (await restored(worker, OTHERS)).size


async def test_peer_reads_blocks_that_are_only_on_disk(tmp_path: Path) -> None:
    """After a restart, when memory is empty."""
    async with daemon(tmp_path) as (_, worker):
        content = await store(worker, KEYS)
        await written(tmp_path, BLOCKS)
    async with daemon(tmp_path) as (there, _), neighbour(tmp_path) as (_, worker):

        async def read() -> bool:
            return np.array_equal(await restored(worker), content)

        await eventually(read, "listed and read", 60)
        assert (await there.status()).disk == DiskUse(blocks=BLOCKS, room=63, written=0, restored=BLOCKS, damaged=0)
        assert await all_free(there)


async def test_peer_gets_the_blocks_before_a_damaged_one(tmp_path: Path) -> None:
    async with daemon(tmp_path) as (there, worker), neighbour(tmp_path) as (_, reader):
        content = await store(worker, KEYS)
        await written(tmp_path, BLOCKS)
        with (tmp_path / "disk" / "blocks").open("r+b") as file:
            file.seek(2 * SLOT_BYTES + 100)
            file.write(b"torn")
        await empty_memory(there, worker)

        async def read() -> bool:
            return np.array_equal(await restored(reader), content[:, :, : 2 * LAYOUT.block_tokens])

        await eventually(read, "listed and read", 60)
        assert await all_free(there)


async def test_blocks_command_counts_the_blocks_on_disk_after_a_restart(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def run_blocks(*arguments: str) -> str:
        assert await asyncio.to_thread(main, ["blocks", f"--daemon={running.info.control}", *arguments]) == 0
        return capsys.readouterr().out

    async def has_opened() -> bool:
        disk = (await running.status()).disk
        return disk is not None and disk.blocks == BLOCKS

    async with daemon(tmp_path) as (_, worker):
        await store(worker, KEYS)
        await written(tmp_path, BLOCKS)
    async with daemon(tmp_path) as (running, _):
        await eventually(has_opened, "the disk tier is open", 60)
        header, row = (await run_blocks()).splitlines()
        assert header.split()[-2:] == ["on", "disk"]
        assert row.split()[-1] == str(BLOCKS)
        [pool] = json.loads(await run_blocks("--json"))
        assert (pool["pool"]["cached"], pool["on_disk"]) == (0, BLOCKS)


async def test_flipped_bit_in_any_byte_of_a_block_on_disk_is_a_miss(tmp_path: Path) -> None:
    """Each block is damaged in another byte, and a restore checks all blocks of its prefix."""
    num_blocks = LAYOUT.block_bytes
    num_prompts = num_blocks // POOL_BLOCKS
    tokens = list(range(POOL_BLOCKS * LAYOUT.block_tokens))
    prompts = [block_keys(Namespace(str(number)), FINGERPRINT, LAYOUT.block_tokens, tokens) for number in range(num_prompts)]
    async with daemon(tmp_path, disk_bytes=2 * num_blocks * SLOT_BYTES) as (running, worker):
        for number, keys in enumerate(prompts):
            await store(worker, keys, seed=number)
            await written(tmp_path, (number + 1) * POOL_BLOCKS)
        await empty_memory(running, worker)
        records = read_records((tmp_path / "disk" / "index").read_bytes()[DESCRIPTION_BYTES:])
        with (tmp_path / "disk" / "blocks").open("r+b") as file:
            for position, record in enumerate(records):
                offset = record.slot * SLOT_BYTES + position
                [byte] = os.pread(file.fileno(), 1, offset)
                os.pwrite(file.fileno(), bytes([byte ^ 1 << position % 8]), offset)
        for keys in prompts:
            assert not (await restored(worker, keys)).size
        disk = (await running.status()).disk
        assert (disk.restored, disk.damaged) == (0, num_blocks)


@pytest.mark.extended
async def test_damaged_blocks_are_dropped_and_recomputed(tmp_path: Path) -> None:
    async with daemon(tmp_path) as (_, worker):
        content = await store(worker, KEYS)
        await written(tmp_path, BLOCKS)
    with (tmp_path / "disk" / "blocks").open("r+b") as file:
        file.seek(2 * SLOT_BYTES + 100)
        file.write(b"torn")
    async with daemon(tmp_path) as (running, worker):
        assert np.array_equal(await restored(worker), content[:, :, : 2 * LAYOUT.block_tokens])
        assert "dropping a corrupt block" in running.log.read_text()
        assert (await running.status()).disk == DiskUse(blocks=BLOCKS - 1, room=63, written=0, restored=2, damaged=1)
        await written(tmp_path, BLOCKS - 1)
        content = await store(worker, KEYS, seed=3)
        await written(tmp_path, BLOCKS)
    async with daemon(tmp_path) as (_, worker):
        assert (await restored(worker)).shape == content.shape


@pytest.mark.extended
async def test_full_disk_loses_only_the_blocks_that_it_cannot_store(tmp_path: Path) -> None:
    async with daemon(tmp_path, disk_bytes=1 << 50) as (running, worker):
        content = await store(worker, KEYS)
        assert np.array_equal(await restored(worker), content)

        async def told() -> bool:
            return "disk tier disabled" in running.log.read_text()

        await eventually(told, "the error")
        assert np.array_equal(await restored(worker), content)
        assert running.log.read_text().count(" ERROR ") == 1


async def test_two_daemons_cannot_share_a_disk(tmp_path: Path) -> None:
    async with daemon(tmp_path):
        second = StoreDaemon("q", tmp_path, f"unix:{tmp_path / 'directory.sock'}", f"--disk-dir={tmp_path / 'disk'}")
        try:
            await started(second)
            with pytest.raises(ConfigError, match="another sidecar is using the directory"):
                await open_store(second.socket_dir)
        finally:
            await second.close()
