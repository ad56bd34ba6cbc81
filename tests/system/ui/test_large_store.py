"""The dashboard over a real sidecar whose store has many values."""

import contextlib
from functools import partial

from anyio.from_thread import start_blocking_portal
from playwright.sync_api import expect

from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.catalog import Catalog
from kvferry.kvstore.pool.views import BlockView
from kvferry.types import OwnerId
from tests.fakes import stores
from tests.fakes.cluster import eventually
from tests.support.daemons import find_store
from tests.system.ui.dashboard import open_dashboard

NUM_VALUES = 30_000


def put(key, pool, now):
    owner = OwnerId("writer")
    pool.seal(owner, pool.acquire(owner, [key], 1, None, now).blocks, [key])
    pool.release(owner)


@contextlib.asynccontextmanager
async def filled(folder):
    async with stores.store_fleet(folder) as fleet:
        await fleet.add("p0")
        store = (await find_store(fleet.primaries["p0"], folder / "p0")).state.generation.store
        await eventually(lambda: store.counts().total == NUM_VALUES, "the store has all its memory", 60)
        for number in range(NUM_VALUES):
            store.ask(partial(put, BlockKey((number + 1).to_bytes(16))))
        yield fleet


def test_list_of_prefixes_makes_the_sidecar_examine_only_a_few_values(browser, tmp_path, monkeypatch):
    create_view = BlockView.__init__
    list_prompts = Catalog.list_prompts
    num_views = 0
    views_per_listing = []

    def count_view(*arguments):
        nonlocal num_views
        num_views += 1
        create_view(*arguments)

    async def count_listing(*arguments):
        before = num_views
        listed = await list_prompts(*arguments)
        views_per_listing.append(num_views - before)
        return listed

    monkeypatch.setattr(stores, "STORE_BLOCKS", NUM_VALUES)
    monkeypatch.setattr(BlockView, "__init__", count_view)
    monkeypatch.setattr(Catalog, "list_prompts", count_listing)
    with (
        start_blocking_portal() as portal,
        portal.wrap_async_context_manager(filled(tmp_path)) as fleet,
        open_dashboard(browser, fleet.cluster.url, key=stores.ADMIN_KEY) as ui,
    ):
        expect(ui.row("Prefixes", "p0")).to_have_count(15)
    assert 0 < max(views_per_listing) < NUM_VALUES / 3
