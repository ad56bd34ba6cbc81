"""Two daemons, two workers, pages between them: equal on arrival, by the path asked for, and free again whatever happens."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path as FilePath

import numpy as np
import pytest

from kvferry.config import PathPolicy
from kvferry.errors import (
    CancelledByCallerError,
    ChecksumMismatchError,
    DeadlineExceededError,
    FingerprintMismatchError,
    KvferryError,
    LayoutMismatchError,
    MemoryUnavailableError,
    OverloadedError,
    PeerUnavailableError,
    ProtocolError,
    Stage,
    StaleGrantError,
)
from kvferry.handoff import HandoffOutcome, PagesReady
from kvferry.keys import NO_NAMESPACE, BlockKey
from kvferry.transfer.transport import TrafficClass
from kvferry.types import BlockId, OwnerId, Path, RequestId, Role, Verify, decode_owner, prefill_owner
from tests.support.daemons import (
    LAYOUT,
    ROOT,
    LocalStore,
    Pair,
    Worker,
    all_free,
    directory_server,
    eventually,
    worker_info,
)

KEYS = [BlockKey(bytes([i]) * 16) for i in range(16)]


@contextlib.asynccontextmanager
async def start_pair(folder: FilePath, path: str = "auto", verify: Verify | None = None) -> AsyncIterator[Pair[LocalStore]]:
    """Both daemons in this process. Their books are checked at the end."""
    socket = folder / "directory.sock"
    async with directory_server(socket) as directory, contextlib.AsyncExitStack() as stack:
        source, target = (LocalStore(name, folder, f"unix:{socket}", PathPolicy.parse(path), 64 << 10) for name in ("p", "d"))
        for daemon in (source, target):
            daemon._config = replace(daemon._config, verify=verify or daemon._config.verify)
            await daemon.start()
            stack.push_async_callback(daemon.close)
        yield Pair(source, target, directory)
        for daemon in (source, target):
            if daemon.node.state.generation_or_none is not None:
                daemon.node.state.generation_or_none.store.check_invariants()


@pytest.fixture
async def pair(tmp_path: FilePath) -> AsyncIterator[Pair[LocalStore]]:
    async with start_pair(tmp_path) as started:
        yield started


def count_up(*ends: int) -> asyncio.Queue[int]:
    """Return a queue that says up to which tokens the pages are ready, step by step."""
    written = asyncio.Queue[int]()
    for end in ends:
        written.put_nowait(end)
    return written


@pytest.mark.parametrize(("policy", "path"), [("auto", Path.SHM), ("shm", Path.SHM), ("tcp", Path.TCP)])
@pytest.mark.parametrize("target_block_tokens", [4, 8])
async def test_pages_arrive_intact_over_the_requested_path(
    tmp_path: FilePath, policy: str, path: Path, target_block_tokens: int
) -> None:
    tokens = 19
    target_layout = replace(LAYOUT, block_tokens=target_block_tokens)
    async with (
        start_pair(tmp_path, policy) as pair,
        Worker(pair.source.socket_dir, worker_info(Role.PREFILL)) as prefill,
        Worker(pair.target.socket_dir, worker_info(Role.DECODE, target_layout)) as decode,
    ):
        decode.arena.array[:] = 255
        owner = prefill_owner(RequestId("r"))
        ticket = pair.target.open_grant("r", tokens)
        assert ticket.layout == decode.layout
        waiting = asyncio.create_task(pair.target.await_grant(ticket))
        source = (await prefill.acquire(owner, prefill.layout.blocks_for(tokens))).blocks
        prefill.fill(source, seed=1)
        report = await pair.source.send(owner, ticket, count_up(7, 14, tokens))
        blocks = await waiting
        assert blocks == ticket.grant.blocks
        assert np.array_equal(decode.tokens(blocks, tokens), prefill.tokens(source, tokens))
        untouched = decode.tokens(blocks, len(blocks) * target_block_tokens)[:, :, tokens:]
        assert (untouched.view(np.uint8) == 255).all(), "nothing beyond the prompt was written"
        assert (report.path, report.bytes, report.tokens) == (path, LAYOUT.layers * 2 * tokens * LAYOUT.token_bytes, tokens)
        assert (report.source, report.target) == (prefill.attached.address, decode.attached.address)
        records = (await pair.source.status()).handoffs
        assert [(record.report, record.outcome) for record in records] == [(report, HandoffOutcome.COMPLETE)]
        await prefill.release(owner)
        await decode.release(decode_owner(RequestId("r")))
        assert await all_free(pair.source)
        assert await all_free(pair.target)


@pytest.mark.parametrize("path", [Path.SHM, Path.TCP])
async def test_a_byte_that_is_corrupted_in_transit_is_never_decoded(
    tmp_path: FilePath, path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    tokens = 19
    owner = OwnerId("s")
    async with (
        start_pair(tmp_path, path.value, Verify.FULL) as pair,
        Worker(pair.source.socket_dir, worker_info(Role.PREFILL)) as prefill,
        Worker(pair.target.socket_dir, worker_info(Role.DECODE, replace(LAYOUT, block_tokens=8))) as decode,
    ):
        source = (await prefill.acquire(owner, prefill.layout.blocks_for(tokens))).blocks
        prefill.fill(source, seed=1)
        sent = prefill.tokens(source, tokens)
        for request, changes in (("r1", True), ("r2", False)):
            ticket = pair.target.open_grant(request, tokens)
            blocks = ticket.grant.blocks

            async def arrived(blocks: tuple[BlockId, ...] = blocks) -> bool:
                return np.array_equal(decode.tokens(blocks, tokens), sent)

            engine = pair.source.node.state.generation.engine
            handoff = await pair.source.node.pushes.open(engine, ticket, source, 60.0, TrafficClass.HANDOFF, NO_NAMESPACE)
            for first in range(0, tokens, 7):
                for layer in range(LAYOUT.layers):
                    assert handoff.ready(PagesReady(layer, 1, first, min(7, tokens - first)))
            await eventually(arrived, "arrived")
            if changes:
                decode.pages()[1, 0, blocks[2], 2, 1, 3] += 1.0
            assert (await asyncio.wrap_future(handoff.finish())).bytes == sent.nbytes
            if not changes:
                assert await pair.target.await_grant(ticket) == blocks
                break
            with pytest.raises(ChecksumMismatchError, match=f"starting at block {blocks[2]}") as caught:
                await pair.target.await_grant(ticket)
            where = caught.value.where
            assert (where.stage, where.peer, where.path) == (Stage.HANDOFF, str(prefill.attached.address), path)
            assert f"starting at block {blocks[2]}" in caplog.text
            assert await all_free(pair.target)


async def test_only_the_blocks_after_a_cached_prefix_are_transferred(pair: Pair[LocalStore]) -> None:
    async with (
        Worker(pair.source.socket_dir, worker_info()) as prefill,
        Worker(pair.target.socket_dir, worker_info()) as decode,
    ):
        earlier = (await decode.acquire(OwnerId("earlier"), 2)).blocks
        decode.fill(earlier, seed=9)
        await decode.seal(OwnerId("earlier"), earlier, KEYS[:2])
        await decode.release(OwnerId("earlier"))
        kept = decode.tokens(earlier, 8)
        ticket = pair.target.open_grant("r", 13, KEYS[:3])
        assert (ticket.grant.blocks[:2], ticket.grant.cached_tokens) == (earlier, 8)
        assert (await pair.target.status()).pool.leased == 2
        source = (await prefill.acquire(OwnerId("s"), 4)).blocks
        prefill.fill(source, seed=2)
        report = await pair.source.send(OwnerId("s"), ticket, count_up(5, 10, 13))
        assert report.bytes == LAYOUT.layers * 2 * 5 * LAYOUT.token_bytes
        blocks = await pair.target.await_grant(ticket)
        assert np.array_equal(decode.tokens(blocks, 13)[:, :, 8:], prefill.tokens(source, 13)[:, :, 8:])
        assert np.array_equal(decode.tokens(blocks, 8), kept)


async def test_cached_blocks_outlive_the_worker_but_not_a_change_of_model(pair: Pair[LocalStore]) -> None:
    daemon = pair.source
    async with Worker(daemon.socket_dir, worker_info()) as worker:
        blocks = (await worker.acquire(OwnerId("a"), 2)).blocks
        await worker.seal(OwnerId("a"), blocks, KEYS[:2])
    await eventually(lambda: all_free(daemon), "free")
    async with Worker(daemon.socket_dir, worker_info()) as worker:
        assert (await worker.acquire(OwnerId("b"), 3, KEYS[:3])).cached_blocks == 2
    await eventually(lambda: all_free(daemon), "free")
    other = replace(worker_info(), fingerprint=replace(worker_info().fingerprint, revision="r2"))
    async with Worker(daemon.socket_dir, other) as worker:
        assert (await worker.acquire(OwnerId("b"), 3, KEYS[:3])).cached_blocks == 0
        ticket = daemon.open_grant("r", 4)
        assert ticket.fingerprint.revision == "r2"


async def test_queued_prefill_does_not_affect_the_compute_estimate(pair: Pair[LocalStore]) -> None:
    pace = pair.source.node.costs
    async with Worker(pair.source.socket_dir, worker_info()) as worker:
        unknown = pace.computing()
        held = {owner: await worker.acquire(OwnerId(owner), 1) for owner in "ab"}
        await worker.seal(OwnerId("a"), held["a"].blocks, KEYS[:1])
        alone = pace.computing()
        assert alone != unknown
        await worker.seal(OwnerId("b"), held["b"].blocks, KEYS[1:2])
        assert pace.computing() == alone, "it had to wait for the other one"


async def test_worker_death_frees_its_blocks_stops_incoming_transfers_and_updates_the_directory(pair: Pair[LocalStore]) -> None:
    code = (
        "import asyncio, sys; from pathlib import Path; from kvferry.types import OwnerId\n"
        "from tests.support.daemons import Worker, worker_info\n"
        "async def main():\n"
        "    async with Worker(Path(sys.argv[1]), worker_info()) as worker:\n"
        "        await worker.acquire(OwnerId('x'), 5)\n"
        "        print('held', flush=True)\n"
        "        await worker.over()\n"
        "asyncio.run(main())\n"
    )
    command = [sys.executable, "-c", code, str(pair.target.socket_dir)]
    process = await asyncio.create_subprocess_exec(*command, cwd=ROOT, stdout=subprocess.PIPE)
    assert process.stdout is not None
    assert await process.stdout.readline() == b"held\n"
    pair.target.open_grant("r", 20)
    status = await pair.target.status()
    assert status.pool.owned == 10
    assert {(h.owner, h.blocks, h.remaining_seconds is None) for h in status.holdings} == {("x", 5, True), ("r/decode", 5, False)}
    process.send_signal(signal.SIGKILL)
    await process.wait()
    await eventually(lambda: all_free(pair.target), "free", seconds=8.0)

    async def announced_without() -> bool:
        return any(
            node.address == (pair.target.info and pair.target.info.address) and node.worker is None
            for node in await pair.directory.nodes()
        )

    await eventually(announced_without, "announced")
    with pytest.raises(PeerUnavailableError, match="no worker is attached"):
        pair.target.open_grant("r2", 4)


async def test_decode_worker_times_out_and_its_blocks_are_freed_if_no_kv_is_sent(pair: Pair[LocalStore]) -> None:
    async with Worker(pair.target.socket_dir, worker_info()):
        ticket = pair.target.open_grant("r", 9, seconds=0.3)
        with pytest.raises(DeadlineExceededError, match="deadline has passed"):
            await pair.target.await_grant(ticket)
        assert await all_free(pair.target)


async def test_revoking_write_permission_fails_the_handoff_on_both_sender_and_receiver(pair: Pair[LocalStore]) -> None:
    async with (
        Worker(pair.source.socket_dir, worker_info()) as prefill,
        Worker(pair.target.socket_dir, worker_info()),
    ):
        ticket = pair.target.open_grant("r", 9)
        waiting = asyncio.create_task(pair.target.await_grant(ticket))
        await asyncio.sleep(0.05)
        store = pair.target.node.state.generation.store
        why = CancelledByCallerError("the test says so")
        assert [store.revoke(ticket.grant.grant, ticket.grant.epoch, why) for _ in range(2)] == [True, False]
        with pytest.raises(CancelledByCallerError, match="the test says so"):
            await waiting
        await prefill.acquire(OwnerId("s"), 3)
        with pytest.raises(StaleGrantError):
            await pair.source.send(OwnerId("s"), ticket)
        record = (await pair.source.status()).handoffs[0]
        assert record.outcome is HandoffOutcome.FAILED
        assert isinstance(record.error, StaleGrantError)
        await prefill.release(OwnerId("s"))
        await eventually(lambda: all_free(pair.source), "free")
        assert await all_free(pair.target)


async def test_incoming_transfer_still_completes_after_a_call_waiting_for_it_is_cancelled(pair: Pair[LocalStore]) -> None:
    async with (
        Worker(pair.source.socket_dir, worker_info()) as prefill,
        Worker(pair.target.socket_dir, worker_info()),
    ):
        ticket = pair.target.open_grant("r", 9)
        waiting = asyncio.create_task(pair.target.await_grant(ticket))
        await asyncio.sleep(0.05)
        waiting.cancel()
        await prefill.acquire(OwnerId("s"), 3)
        await pair.source.send(OwnerId("s"), ticket)
        assert await pair.target.await_grant(ticket) == ticket.grant.blocks


async def test_cancelling_a_send_fails_the_receive_and_frees_the_blocks_on_both_sides(pair: Pair[LocalStore]) -> None:
    async with (
        Worker(pair.source.socket_dir, worker_info()) as prefill,
        Worker(pair.target.socket_dir, worker_info()),
    ):
        ticket = pair.target.open_grant("r", 9)
        waiting = asyncio.create_task(pair.target.await_grant(ticket))
        await prefill.acquire(OwnerId("s"), 3)
        push = asyncio.create_task(pair.source.send(OwnerId("s"), ticket, count_up(4)))
        await asyncio.sleep(0.2)
        push.cancel()
        with pytest.raises(KvferryError):
            await waiting
        await prefill.release(OwnerId("s"))
        await eventually(lambda: all_free(pair.source), "free", 8.0)
        await eventually(lambda: all_free(pair.target), "free", 8.0)


async def test_blocks_released_during_a_push_are_freed_only_after_it(pair: Pair[LocalStore]) -> None:
    async with (
        Worker(pair.source.socket_dir, worker_info()) as prefill,
        Worker(pair.target.socket_dir, worker_info()),
    ):
        ticket = pair.target.open_grant("r", 9)
        await prefill.acquire(OwnerId("s"), 3)
        written = count_up(4)
        push = asyncio.create_task(pair.source.send(OwnerId("s"), ticket, written))
        await asyncio.sleep(0.2)
        await prefill.release(OwnerId("s"))
        await eventually(lambda: all_free(pair.source), "free", 8.0)
        written.put_nowait(9)
        with pytest.raises(CancelledByCallerError):
            await push
        record = (await pair.source.status()).handoffs[0]
        assert record.outcome is HandoffOutcome.FAILED


async def test_push_to_another_kv_layout_or_model_is_refused_with_the_differing_fields(pair: Pair[LocalStore]) -> None:
    async with Worker(pair.source.socket_dir, worker_info()) as prefill:
        await prefill.acquire(OwnerId("s"), 3)
        wide = replace(LAYOUT, heads=4)
        async with Worker(pair.target.socket_dir, worker_info(layout=wide)):
            ticket = pair.target.open_grant("r", 9)
            with pytest.raises(LayoutMismatchError, match="heads: 2 here, 4 there"):
                await pair.source.send(OwnerId("s"), ticket)
        other = replace(worker_info(), fingerprint=replace(worker_info().fingerprint, revision="r2"))
        await eventually(lambda: all_free(pair.target), "free")
        async with Worker(pair.target.socket_dir, other):
            ticket = pair.target.open_grant("r", 9)
            with pytest.raises(FingerprintMismatchError, match="r1 here, r2 there"):
                await pair.source.send(OwnerId("s"), ticket)


async def test_sidecar_refuses_invalid_requests_to_attach_a_worker_or_to_transfer_kv(
    pair: Pair[LocalStore], caplog: pytest.LogCaptureFixture
) -> None:
    daemon = pair.target
    huge = replace(LAYOUT, block_tokens=4096)
    with pytest.raises(MemoryUnavailableError, match=r"65536 bytes.*1572864.*--store-bytes"):
        async with Worker(daemon.socket_dir, worker_info(Role.STORE, huge)):
            pass
    async with Worker(daemon.socket_dir, worker_info(Role.PREFILL, context=100_000)) as worker:
        assert "context length: context=100000" in caplog.text
        with pytest.raises(OverloadedError, match=r"a prefill worker at 127\.0\.0\.1:1"):
            async with Worker(daemon.socket_dir, worker_info(), patience_seconds=0):
                pass
        await worker.acquire(OwnerId("x"), 1)
    await eventually(lambda: all_free(daemon), "free")
    async with Worker(daemon.socket_dir, worker_info()):
        daemon.open_grant("r", 8)
        with pytest.raises(ProtocolError, match="holds blocks already"):
            daemon.open_grant("r", 8)
        with pytest.raises(ProtocolError, match="holds 0 blocks"):
            await daemon.send("nobody", daemon.open_grant("r2", 8))
