"""Starts sidecars with storage tiers, and runs the erase command against them."""

import pytest

from kvferry.cli import blocks
from kvferry.config import Common
from tests.kvstore.daemon.erasing import markers


@pytest.fixture
def erase(capsys, monkeypatch):
    """Run the command against some sidecars, and return its status and output."""
    monkeypatch.setattr(Common, "set_up_tool", lambda *_: None)
    for name in ("objects._SETTLE", "objects._RETRY", "eraser._MIN_RETRY", "memory._POLL"):
        monkeypatch.setattr(f"kvferry.kvstore.daemon.erasing.{name}_SECONDS", 0.02)
    monkeypatch.setattr("kvferry.kvstore.daemon.tiers.unopened_disks._START_SECONDS", 0.02)
    for name in ("_POLL", "_PATIENCE"):
        monkeypatch.setattr(f"kvferry.router.admin.control.erasing.{name}_SECONDS", 0.03)

    def run(sidecars, *flags):
        status = blocks.run(["erase", "--yes", *flags, *(f"--daemon={each.node.control}" for each in sidecars)])
        return status, capsys.readouterr().out

    return run


@pytest.fixture
def start(start_sidecar, tmp_path):
    def start_with_tiers(node="store", **flags):
        tiers = {"disk_dir": tmp_path / "disks" / node, "disk_bytes": "1MiB", "object_url": tmp_path / "bucket"}
        return start_sidecar(node=node, store_bytes=markers.ARENA_BYTES, **tiers | flags)

    return start_with_tiers
