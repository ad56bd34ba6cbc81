"""``kvferry blocks`` over a real daemon, asked itself and through a router: who holds which block, for what, how long."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from kvferry.cli import main
from kvferry.config import PathPolicy
from kvferry.handoff import Ticket
from kvferry.types import OwnerId
from tests.fakes.cluster import FakeCluster, serving
from tests.integration.daemons import LocalDaemon, Worker, directory_server, worker_info


@dataclass
class Scene:
    """One daemon, where a worker holds 3 blocks to prefill "r1", and 2 are granted to "r2"."""

    daemon: LocalDaemon
    ticket: Ticket
    prefilled: tuple[int, ...]
    cluster: FakeCluster


@asynccontextmanager
async def scene(folder: Path) -> AsyncIterator[Scene]:
    socket = folder / "directory.sock"
    async with directory_server(socket), serving([], wait_ready=False) as cluster:
        daemon = LocalDaemon("n0", folder, f"unix:{socket}", PathPolicy.AUTO, 64 << 10)
        await daemon.start()
        try:
            async with Worker(daemon.socket_dir, worker_info()) as worker:
                held = await worker.acquire(OwnerId("r1/prefill"), 3)
                ticket = await daemon.open_grant("r2", 8, seconds=100)
                await cluster.directory.announce(daemon.node.describe(), 60)
                await cluster.router._cluster._poll()  # at once, and not within half a second
                yield Scene(daemon, ticket, held.blocks, cluster)
        finally:
            await daemon.close()


async def said(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    status = await asyncio.to_thread(main, ["blocks", *arguments])
    captured = capsys.readouterr()
    assert status == 0, captured.err
    return captured.out


def numbers(held: dict[str, Any]) -> set[int]:
    return {number for part in held["ranges"] for number in range(part["first"], part["first"] + part["blocks"])}


async def test_each_held_block_has_its_request_stage_and_end(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with scene(tmp_path) as world:
        assert world.daemon.info is not None
        control, router = f"--daemon={world.daemon.info.control}", f"--router={world.cluster.url}"
        answers = [json.loads(await said(capsys, "--held", "--json", way)) for way in (control, router)]
        for (node,) in answers:
            assert node["node"] == "n0"
            prefill, decode = sorted(node["held"], key=lambda held: held["request"])
            assert (prefill["request"], prefill["stage"], prefill["remaining_seconds"]) == ("r1", "prefill", None)
            assert numbers(prefill) == set(world.prefilled)
            assert (decode["request"], decode["stage"]) == ("r2", "handoff")
            assert decode["grant"] == str(world.ticket.grant.grant)
            assert numbers(decode) == set(world.ticket.grant.blocks)
            assert 90 < decode["remaining_seconds"] <= 100
            assert {part["state"] for held in node["held"] for part in held["ranges"]} == {"owned"}

        block = world.ticket.grant.blocks[1]
        for filters in ([f"--block={block}"], ["--request=r2"], ["--request=r2", f"--block={block}", "--node=n0"]):
            (node,) = json.loads(await said(capsys, "--json", router, *filters))
            assert [held["request"] for held in node["held"]] == ["r2"]
        assert "r2" in await said(capsys, "--held", control)
        assert "Nobody holds" in await said(capsys, "--request=r3", control)
        counts = await said(capsys, router)
        assert "n0" in counts
        assert "quarantined" in counts


async def test_a_dead_daemon_hides_no_other(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with scene(tmp_path) as world:
        assert world.daemon.info is not None
        nobody = f"unix:{tmp_path / 'nobody'}"
        both = f"--daemon={nobody},{world.daemon.info.control}"
        for command in ([], ["--json"], ["list"]):
            assert await asyncio.to_thread(main, ["blocks", *command, both]) == 1
            said_of_both = capsys.readouterr().out
            assert "nobody" in said_of_both
            assert "n0" in said_of_both or command == ["list"]


async def test_what_cannot_be_asked_is_one_line(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    nobody = f"unix:{tmp_path / 'nobody'}"

    async def speak_no_http(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"\0" * 9 + b"\n")
        writer.close()
        await writer.wait_closed()

    server = await asyncio.start_server(speak_no_http, "127.0.0.1", 0)
    no_http = server.sockets[0].getsockname()[1]
    async with server, serving([], wait_ready=False) as cluster:
        for arguments, status, expected in (
            (["--router=http://127.0.0.1:1"], 1, "no router answers at http://127.0.0.1:1"),
            ([f"--router={cluster.url}/other"], 1, "no router answers"),
            ([f"--router=http://127.0.0.1:{no_http}"], 1, "no router answers"),
            (["--router=ftp://x"], 2, "--router cannot be 'ftp://x'"),
            ([f"--daemon={nobody}"], 1, f"no daemon answers at {nobody}"),
            ([f"--router={cluster.url}", "--node=n7"], 2, "there is no node 'n7'"),
        ):
            assert await asyncio.to_thread(main, ["blocks", *arguments]) == status
            captured = capsys.readouterr()
            assert expected in captured.err
            assert len(captured.err.splitlines()) == 1
            assert captured.out == ""
