"""``kvferry status`` names a directory that lacks the blocks of its sidecars."""

import asyncio
from dataclasses import replace

from kvferry.cli import main
from kvferry.config import Common
from tests.fakes import https, vllm
from tests.kvstore.directory.announcements import node


async def read_status(fleet, capsys):
    fleet.cluster.router.admin._replies.clear()
    trust = [f"--http-ca-file={https.get_ca_file()}"] if https.IS_ON else []
    await asyncio.to_thread(main, ["status", f"--router={fleet.http.base_url}", *trust])
    return " ".join(capsys.readouterr().out.split())


async def test_full_directory_is_named_once_and_is_not_healthy(capsys, monkeypatch):
    monkeypatch.setattr(Common, "set_up_tool", lambda *_: None)
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.05)
    async with vllm.vllm_cluster([{}], [{}]) as fleet:
        assert (await read_status(fleet, capsys)).startswith("Healthy")
        for name in ("a.store0", "a.store1"):
            store = replace(node(name, worker=None), sidecar="a", report_error="the embedded directory is full")
            await fleet.cluster.directory.announce(store, 600)
        await fleet.until(lambda ready: ready["warnings"])
        status = await read_status(fleet, capsys)
    assert status.startswith("Degraded")
    assert "Peers cannot find all stored blocks of a.store0 and 1 more: the embedded directory is full" in status
