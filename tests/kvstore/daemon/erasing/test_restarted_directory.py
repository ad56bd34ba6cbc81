"""A removal covers the sidecars that a restarted directory does not list yet."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from kvferry.kvstore.daemon.membership import announcer
from kvferry.workers.client.sidecar.jobs import Jobs
from tests.kvstore.daemon.erasing.markers import count_hits, put
from tests.support.daemons import directory_server
from tests.workers.conftest import open_mooncake, wait_until  # noqa: F401

# ruff: noqa: F811

pytestmark = pytest.mark.slow


def run(work):
    return asyncio.run_coroutine_threadsafe(work, Jobs(1).loop).result()


@pytest.fixture
def restart_directory(tmp_path, monkeypatch):
    """Start the directory at directory.sock anew. Sidecars that it has listed return only after their usual interval."""
    monkeypatch.setattr(announcer, "_FIRST_RETRY_SECONDS", announcer.ANNOUNCE_SECONDS)
    stack = AsyncExitStack()

    def restart():
        run(stack.aclose())
        return run(stack.enter_async_context(directory_server(tmp_path / "directory.sock")))

    yield restart
    run(stack.aclose())


def test_remove_all_reaches_a_holder_that_has_not_announced_itself_again(
    restart_directory, start_sidecar, open_mooncake, tmp_path
):
    flags = {"directory": f"unix:{tmp_path}/directory.sock"}
    restart_directory()
    holder = open_mooncake(start_sidecar(node="holder", **flags))
    assert holder.put("key", b"value") == 0
    restart_directory()
    open_mooncake(start_sidecar(node="new", **flags)).remove_all(True)
    assert holder.get("key") == b""


def test_erase_follows_the_sidecars_that_have_not_announced_themselves_again(restart_directory, start_sidecar, erase, tmp_path):
    flags = {"directory": f"unix:{tmp_path}/directory.sock"}
    restart_directory()
    holder = start_sidecar(node="holder", **flags)
    put(holder, "acme")
    restart_directory()
    status, output = erase([start_sidecar(node="new", **flags)], "--tenant=acme")
    assert status == 0
    assert "2 of 2 sidecars done" in output
    assert count_hits(holder, "acme") == 0
