"""Pinning and copying a prompt that SGLang's HiCache has stored in several batches."""

from dataclasses import replace

import pytest

from kvferry.control import Acquire, ListPrompts, Seal
from kvferry.keys import NAMED_SALT, hash_names
from kvferry.proto.codec import api
from kvferry.router.admin.control.sglang_pages import name_pages
from tests.fakes.stores import STORE_BLOCKS, call, store_fleet
from tests.support.daemons import LAYOUT

SALT = NAMED_SALT + "ab" * 32
BATCH_PAGES = 2


def spell(pages):
    """Return the token IDs of a prompt with one letter for each page."""
    return [ord(letter) for letter in pages for _ in range(LAYOUT.block_tokens)]


def compute_keys(pages):
    return tuple(hash_names(SALT, name_pages(spell(pages), LAYOUT.block_tokens, "")))


async def store(fleet, name, pages):
    [worker] = fleet.workers[name]
    keys = compute_keys(pages)
    for start in range(0, len(keys), BATCH_PAGES):
        batch = keys[start : start + BATCH_PAGES]
        wanted = replace(Acquire("r/prefill", batch, len(batch), "", skip_restore=True), key_salt=SALT)
        held = await worker.call(api.ACQUIRE, wanted)
        await worker.call(api.SEAL, Seal("r/prefill", held.blocks, batch))
        await worker.release("r/prefill")


async def change(fleet, method, pages, **fields):
    return (await fleet.admin(method, prefix={"token_ids": spell(pages)}, **fields))["operation"]


async def count_pinned(fleet):
    listed = await call(f"{fleet.controls['p']}#store0", api.LIST_PROMPTS, ListPrompts("", 100))
    return sum(each.blocks for each in listed.prompts if each.pin)


@pytest.fixture
async def fleet(tmp_path, monkeypatch):
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.02)
    async with store_fleet(tmp_path) as fleet:
        await fleet.add("p")
        yield fleet


async def test_pin_covers_every_batch_and_unpin_keeps_those_that_another_pin_needs(fleet):
    for pages in ("abcde", "abcdxy"):
        await store(fleet, "p", pages)
    assert (await change(fleet, "PinPrefix", "abcde"))["numBlocks"] == 5
    pinned = await change(fleet, "PinPrefix", "abcdxy")
    await change(fleet, "PinPrefix", "ab")
    assert await count_pinned(fleet) == 7
    await change(fleet, "UnpinPrefix", "abcde")
    assert await count_pinned(fleet) == 6
    await fleet.admin("UnpinPrefix", prefix={"key": pinned["key"]})
    assert await count_pinned(fleet) == 2
    assert (await change(fleet, "UnpinPrefix", "ab"))["numBlocks"] == 2
    assert await count_pinned(fleet) == 0


async def test_hard_pin_beyond_the_limit_pins_no_batch(fleet):
    pages = "a" * (STORE_BLOCKS // 2 + 1)
    await store(fleet, "p", pages)
    assert "hard" in str(await fleet.admin("PinPrefix", prefix={"token_ids": spell(pages)}, hard=True))
    assert await count_pinned(fleet) == 0


async def test_migration_copies_every_batch(fleet):
    await fleet.add("p2")
    await store(fleet, "p2", "z")
    await store(fleet, "p", "abcde")
    operation = await change(fleet, "MigratePrefix", "abcde", destination="p2")
    assert (operation["numBlocks"], operation["numBlocksCopied"]) == (5, 5)
    located = await fleet.admin("LocatePrefix", prefix={"token_ids": spell("abcde")}, instance="p2")
    assert located["matches"][0]["numCachedBlocks"] == 5
