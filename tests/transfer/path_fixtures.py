"""Fixtures that run a hand-off test on each data path."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path as FilePath

import pytest

from kvferry.types import Path
from tests.transfer.devices import RDMA
from tests.transfer.ferry_rig import Rig


@pytest.fixture(params=[Path.SHM, *RDMA, Path.TCP], ids=lambda path: path.value)
def path(request: pytest.FixtureRequest) -> Path:
    value: Path = request.param
    return value


@pytest.fixture
def rig(tmp_path: FilePath) -> Iterator[Rig]:
    made = Rig(tmp_path)
    yield made
    made.close()
