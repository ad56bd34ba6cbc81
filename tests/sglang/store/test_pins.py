"""Finding and pinning a stored prefix between an instance's weight update and its next request."""

import random

import pytest

from tests.fakes.verify import ADMIN_KEY, call
from tests.sglang.support.checks import flush
from tests.sglang.support.servers import http, wait_until

PREFIX = {"token_ids": random.Random("pins").choices(range(256), k=120)}  # It fits into one chunk of a prefill.
NUM_BLOCKS = 7


def count_found(router):
    return max(each["numCachedBlocks"] for each in call(router.url, "LocatePrefix", prefix=PREFIX)["matches"])


def change(router, method):
    """Return the number of blocks that a method has changed."""
    headers = {"authorization": f"Bearer {ADMIN_KEY}"}
    response = http.post(f"{router.url}/admin/api/{method}", json={"prefix": PREFIX}, headers=headers)
    return 0 if response.status_code == 404 else response.raise_for_status().json()["operation"]["numBlocks"]


def store_and_pin(router):
    router.generate(PREFIX["token_ids"], 1).raise_for_status()
    wait_until(lambda: count_found(router) == NUM_BLOCKS, "the prefix is stored")
    assert change(router, "PinPrefix") == NUM_BLOCKS


@pytest.mark.sglang_ci
def test_blocks_of_the_previous_weight_version_are_not_found_or_pinned_but_can_be_unpinned(moe):
    store_and_pin(moe.router)
    try:
        moe.prefill.post("/update_weight_version", new_version="pins").raise_for_status()
        assert count_found(moe.router) == 0
        assert change(moe.router, "UnpinPrefix") == NUM_BLOCKS
        assert change(moe.router, "PinPrefix") == 0
    finally:
        moe.prefill.post("/update_weight_version", new_version="default").raise_for_status()
    assert count_found(moe.router) == NUM_BLOCKS
    wait_until(lambda: moe.router.generate([1], 1).is_success, "the pair serves again")


def test_blocks_from_before_an_update_from_disk_are_not_found_or_pinned(servers, model):
    router = servers.start_router("router", f"--admin-key={ADMIN_KEY}")
    prefill = servers.start_instance("prefill", "prefill", router=router, has_store=True)
    servers.start_instance("decode", "decode", router=router)
    store_and_pin(router.wait())
    assert change(router, "UnpinPrefix") == NUM_BLOCKS
    for fields in ({}, {"weight_version": "step-1"}):
        flush(prefill)
        prefill.post("/update_weights_from_disk", model_path=str(model), **fields).raise_for_status()
        assert (count_found(router), change(router, "PinPrefix")) == (0, 0)
