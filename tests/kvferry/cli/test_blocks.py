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
from kvferry.cli.blocks.options import FindConfig
from kvferry.cli.blocks.tables import size
from kvferry.common.options import parse
from kvferry.config import PathPolicy
from kvferry.handoff import Ticket
from kvferry.types import OwnerId
from tests.fakes.closed_port import reserve_closed_port
from tests.fakes.cluster import FakeCluster, serving
from tests.router.conftest import patient_router  # noqa: F401
from tests.support.daemons import LocalStore, Worker, directory_server, worker_info


@dataclass
class Scene:
    """One daemon, where a worker holds 3 blocks to prefill "r1", and 2 are granted to "r2"."""

    daemon: LocalStore
    ticket: Ticket
    prefilled: tuple[int, ...]
    cluster: FakeCluster


@asynccontextmanager
async def scene(folder: Path) -> AsyncIterator[Scene]:
    socket = folder / "directory.sock"
    async with directory_server(socket), serving([], wait_ready=False) as cluster:
        daemon = LocalStore("n0", folder, f"unix:{socket}", PathPolicy.AUTO, 64 << 10)
        await daemon.start()
        try:
            async with Worker(daemon.socket_dir, worker_info()) as worker:
                held = await worker.acquire(OwnerId("r1/prefill"), 3)
                ticket = daemon.open_grant("r2", 8, seconds=100)
                await cluster.directory.announce(daemon.node.describe(), 60)
                cluster.router.cluster.apply_listing(await cluster.directory.nodes(), cluster.router.backend)
                yield Scene(daemon, ticket, held.blocks, cluster)
        finally:
            await daemon.close()


async def run_blocks(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    status = await asyncio.to_thread(main, ["blocks", *arguments])
    captured = capsys.readouterr()
    assert status == 0, captured.err
    return captured.out


def numbers(held: dict[str, Any]) -> set[int]:
    return {number for part in held["ranges"] for number in range(part["first"], part["first"] + part["blocks"])}


async def test_blocks_command_lists_held_blocks_with_their_request_and_filters_by_request(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with scene(tmp_path) as world:
        assert world.daemon.info is not None
        control = f"--daemon={world.daemon.info.control}"
        router = f"--router={world.cluster.url}"
        answers = [json.loads(await run_blocks(capsys, "--held", "--json", way)) for way in (control, router)]
        for (node,) in answers:
            assert node["node"] == "n0.store0"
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
            (node,) = json.loads(await run_blocks(capsys, "--json", router, *filters))
            assert [held["request"] for held in node["held"]] == ["r2"]
        assert "r2" in await run_blocks(capsys, "--held", control)
        assert "No held blocks" in await run_blocks(capsys, "--request=r3", control)
        counts = await run_blocks(capsys, router)
        assert "n0" in counts
        assert "quarantined" in counts
        total, *parts = map(int, counts.splitlines()[1].split()[1:])
        assert sum(parts) == total


async def test_blocks_command_still_lists_live_sidecars_if_one_is_unreachable(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with scene(tmp_path) as world:
        assert world.daemon.info is not None
        nobody = f"unix:{tmp_path / 'nobody'}"
        both = f"--daemon={nobody},{world.daemon.info.control}"
        for command in ([], ["--json"], ["list"]):
            assert await asyncio.to_thread(main, ["blocks", *command, both]) == 1
            output = capsys.readouterr().out
            assert "nobody" in output
            assert "n0" in output or command == ["list"]


async def test_errors_are_one_line(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    nobody = f"unix:{tmp_path / 'nobody'}"

    async def speak_no_http(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"\0" * 9 + b"\n")
        writer.close()
        await writer.wait_closed()

    server = await asyncio.start_server(speak_no_http, "127.0.0.1", 0)
    no_http = server.sockets[0].getsockname()[1]
    async with server, serving([], wait_ready=False) as cluster:
        for arguments, status, expected in (
            ([f"--router={cluster.url}/other"], 1, "no router answers"),
            ([f"--router=http://127.0.0.1:{no_http}"], 1, f"http://127.0.0.1:{no_http}"),
            (["--router=ftp://x"], 2, "--router cannot be 'ftp://x'"),
            ([f"--daemon={nobody}"], 1, f"cannot reach a sidecar at {nobody}"),
            ([f"--router={cluster.url}", "--node=n7"], 2, "unknown node 'n7'"),
        ):
            assert await asyncio.to_thread(main, ["blocks", *arguments]) == status
            captured = capsys.readouterr()
            assert expected in captured.err
            assert len(captured.err.splitlines()) == 1
            assert captured.out == ""


def test_unreachable_router_is_named(capsys):
    with reserve_closed_port() as port:
        assert main(["blocks", f"--router=127.0.0.1:{port}"]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert f"http://127.0.0.1:{port}" in line


async def test_options_accept_ordinary_spellings(tmp_path, capsys):
    async with scene(tmp_path) as world:
        url = world.cluster.url
        control = world.daemon.info.control
        bare = url.removeprefix("http://")
        routers = [("--router", each) for each in (f"{url}/v1", f"{url}/v1/", f" {url}/ ", bare, f"{bare}/v1", url.upper())]
        for flags in (
            *routers,
            ("--daemon", f"grpc://{control}"),
            ("--daemon", f" {control}, "),
            ("--router", url, "--node", " n0 "),
        ):
            for arguments in (
                ["--json", *flags],
                ["list", "--json", "--limit=5G", *flags],
                [*flags, "--json", "list", "--most=1k"],
            ):
                (node,) = json.loads(await run_blocks(capsys, *arguments))
                name = "n0" if "list" in arguments else "n0.store0"  # Prompts are listed by instance, and blocks by pool.
                assert (node["node"], node["error"], "prompts" in node) == (name, None, "list" in arguments)
        assert "r2" in await run_blocks(capsys, "--router", url, "--request", " r2 ")
        assert "No held blocks" in await run_blocks(capsys, "--router", url, "--request", "list")


@pytest.mark.parametrize(
    ("typed", "expected"),
    [("3F9C02B1", "3f9c02b1"), (" 3f9c02b1\n", "3f9c02b1"), ("0x3f9c02b1", "3f9c02b1"), (" Some Text\n", " Some Text\n")],
)
def test_blocks_find_normalizes_a_block_key_argument_but_leaves_prompt_text_unchanged(typed, expected):
    assert parse(FindConfig, [typed], {}, prog="find").prompt == expected


@pytest.mark.parametrize("flag", ["--router=http://", "--router=", "--daemon=", "--daemon=redis://"])
@pytest.mark.parametrize("action", [[], ["find", "text"]])
def test_credentials_are_not_printed(flag, action, capsys):
    with reserve_closed_port() as port:
        assert main(["blocks", *action, f"{flag}user:s3cret@127.0.0.1:{port}"]) == 2
    assert "s3cret" not in "".join(capsys.readouterr())


@pytest.mark.parametrize(("nbytes", "expected"), [(0, "0 B"), (1000 << 10, "1000 KiB"), (1280 << 10, "1.25 MiB")])
def test_sizes_are_printed_without_scientific_notation(nbytes, expected):
    assert size(nbytes) == expected
