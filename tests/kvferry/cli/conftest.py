"""The hosts that ``kvferry doctor`` checks."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvferry.cli.checks import pair
from kvferry.transfer.verbs.device import discover
from tests.kvferry.cli.fake_rdma import FakeAdapter, FakeTrial


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Both hosts, without devices until some are added."""
    monkeypatch.setattr(pair, "discover", lambda: discover(tmp_path))
    monkeypatch.setattr(pair, "Adapter", FakeAdapter)
    monkeypatch.setattr(pair, "Trial", FakeTrial)
    monkeypatch.setattr(pair, "_MIN_SAMPLE_SECONDS", 0.0)
    return tmp_path
