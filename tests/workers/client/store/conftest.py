"""Real sidecars that share their stores."""

import pytest

from kvferry.clock import SystemClock
from kvferry.kvstore.directory import EmbeddedDirectory


@pytest.fixture
def join(start_sidecar, tmp_path, monkeypatch):
    """Start a sidecar with a disk. All share a directory."""
    directory = EmbeddedDirectory(SystemClock())
    monkeypatch.setattr("kvferry.kvstore.daemon.sidecar.EmbeddedDirectory", lambda _: directory)
    monkeypatch.setattr("kvferry.kvstore.daemon.membership.announcer._REPORT_SECONDS", 0.02)
    monkeypatch.setattr("kvferry.kvstore.daemon.replication.peer_reader._LISTING_SECONDS", 0.0)
    monkeypatch.setattr("kvferry.kvstore.daemon.pools.lifecycle.SETTLED_SECONDS", 0.0)
    for timeout in ("exchange._CALL_SECONDS", "storage._WAIT_SECONDS"):  # A busy machine may stand still for longer.
        monkeypatch.setattr(f"kvferry.kvstore.daemon.order.{timeout}", 30.0)
    return lambda name, **flags: start_sidecar(node=name, disk_dir=tmp_path / f"disk-{name}", disk_bytes="4MiB", **flags)
