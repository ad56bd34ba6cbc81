"""What is special to one directory: bounds, junk in Redis, URLs. test_directories.py covers what they share."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import redis.asyncio
from hypothesis import given
from hypothesis import strategies as st

from kvferry.clock import ManualClock
from kvferry.errors import ConfigError, OverloadedError, PeerUnavailableError
from kvferry.keys import BlockKey
from kvferry.kvstore.directory import Directory, EmbeddedDirectory, redis_link
from kvferry.kvstore.directory import embedded as directory_module
from kvferry.kvstore.directory.node_json import node_from_json, node_to_json
from kvferry.kvstore.directory.placements import InventoryReport, Replica
from kvferry.kvstore.directory.redis_link import Script
from kvferry.kvstore.redis_directory import RedisDirectory
from kvferry.types import Role
from tests.kvstore.directory.announcements import WORKER, node, until
from tests.support.redis_server import RedisServer


@pytest.fixture
def redis_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RedisServer]:
    if shutil.which("redis-server") is None:
        pytest.skip("redis-server is not installed (apt-get install redis-server)")
    monkeypatch.setattr(redis_link, "_CALL_SECONDS", 60.0)
    server = RedisServer(tmp_path)
    yield server
    server.kill()


async def is_up(directory: Directory) -> bool:
    try:
        await directory.nodes()
    except PeerUnavailableError:
        return False
    return True


async def test_the_embedded_directory_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(directory_module, "_MAX_NODES", 2)
    clock = ManualClock()
    directory = EmbeddedDirectory(clock)
    await directory.announce(node("a"), 5)
    await directory.announce(node("b"), 1)
    with pytest.raises(OverloadedError, match="2 nodes"):
        await directory.announce(node("c"), 1)
    await directory.announce(node("a"), 5)
    clock.advance(1)
    await directory.announce(node("c"), 1)
    assert [n.address.node for n in await directory.nodes()] == ["a", "c"]


async def test_junk_in_redis_is_left_out_and_logged_once(redis_server: RedisServer, caplog: pytest.LogCaptureFixture) -> None:
    directory = RedisDirectory(redis_server.url)
    await until(lambda: is_up(directory))
    await directory.announce(node("good"), 60)
    client = redis.asyncio.Redis.from_url(redis_server.url)
    junk: dict[str | bytes, str | bytes] = {
        "n:1": "not json",
        "n:2": "[]",
        "n:3": node_to_json(node("other")),
        "n:4": "x" * 100_000,
        b"\xff": b"\xff\xfe",
    }
    for member, text in junk.items():
        await client.execute_command("HSET", "{kvferry}:nodes", member, text)  # type: ignore[no-untyped-call]
        await client.execute_command("ZADD", "{kvferry}:nodes:expiry", "1e15", member)  # type: ignore[no-untyped-call]
    await client.zadd("{kvferry}:nodes:expiry", {"n:5": 1e15})
    await client.delete("{kvferry}:nodes:changes")  # The reader then lists all nodes.
    for _ in range(2):
        assert await directory.nodes() == (node("good"),)
    assert len([record for record in caplog.records if "invalid node announcement" in record.message]) == len(junk) + 1
    await client.aclose()
    await directory.close()


async def test_concurrent_redis_lookups_each_return_their_own_result_when_responses_are_delayed(
    redis_server: RedisServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = RedisDirectory(redis_server.url)
    await until(lambda: is_up(directory))
    run = directory._link.run
    keys = [BlockKey(b"k" * 16)]
    holder = node("n")

    async def locate_late() -> tuple[asyncio.Event, asyncio.Task[tuple[Replica, ...]]]:
        """Redis has answered when this returns, and nobody hears it before the event is set."""
        answered = asyncio.Event()
        heard = asyncio.Event()

        async def delayed(scripts: Sequence[Script]) -> list[Any]:
            answers = await run(scripts)
            answered.set()
            await heard.wait()
            return answers

        with monkeypatch.context() as patch:
            patch.setattr(directory._link, "run", delayed)
            asked = asyncio.create_task(directory.locate(keys))
            await answered.wait()
        return heard, asked

    first_heard, first = await locate_late()
    await directory.announce(holder, 60)
    await directory.report(InventoryReport(holder.address, tuple(keys)))
    second_heard, second = await locate_late()
    first_heard.set()
    assert await first == ()
    second_heard.set()
    assert await second == (Replica(holder.address, 1),)
    await directory.close()


async def test_invalid_or_unreachable_redis_is_a_typed_error_without_the_password(tmp_path: Path) -> None:
    for url in ("http://x", "redis+cluster://", "redis+sentinel://x:1", "redis+sentinel://x:1/name/base", "redis+more://x:1"):
        with pytest.raises(ConfigError, match="cannot be used"):
            RedisDirectory(url)
    directory = RedisDirectory("redis://user:secret@127.0.0.1:1/0")
    with pytest.raises(PeerUnavailableError, match=r"redis://127\.0\.0\.1:1") as caught:
        await directory.nodes()
    assert "secret" not in str(caught.value)
    await directory.close()


def test_directory_entry_of_a_node_round_trips_through_json() -> None:
    for each in (node("a"), node("b", worker=None), node("c", worker=replace(WORKER, role=Role.DECODE))):
        assert node_from_json(node_to_json(each)) == each
        assert node_from_json(node_to_json(replace(each, draining=True))) == replace(each, draining=True)


def test_node_of_a_later_release_is_listed() -> None:
    raw = json.loads(node_to_json(node("a")))
    worker = raw["worker"]
    worker["layout"] = json.dumps({**json.loads(worker["layout"]), "of a later release": 1})
    worker["fingerprint"] = json.dumps({k: v for k, v in json.loads(worker["fingerprint"]).items() if k != "adapter"})
    assert node_from_json(json.dumps({**raw, "worker": {**worker, "new": [1]}, "new": {"x": 1}})) == node("a")


SCALARS = st.none() | st.integers() | st.text(max_size=3)


@given(SCALARS | st.lists(SCALARS, max_size=3) | st.dictionaries(st.text(max_size=9), SCALARS, max_size=3))
def test_json_that_is_not_a_node_is_a_value_error(value: object) -> None:
    with pytest.raises(ValueError, match=r"Expected|missing required"):
        node_from_json(json.dumps(value))


@given(st.sampled_from(["node", "tcp", "worker", "draining"]), st.none() | st.integers() | st.just({"role": "chief"}))
def test_node_json_with_one_invalid_field_raises_a_value_error(name: str, value: object) -> None:
    raw = json.loads(node_to_json(node("a")))
    if name == "worker" and value is None:
        return
    raw[name] = value
    with pytest.raises(ValueError, match=rf"at `\$\.{name}"):
        node_from_json(json.dumps(raw))
