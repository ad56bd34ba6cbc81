"""``bench store`` starts Mooncake's servers wherever its installation has put them."""

import shutil
import sys
from contextlib import ExitStack
from unittest.mock import Mock

import numpy as np
import pytest

from tests.benchmarks.store import contenders


@pytest.mark.parametrize(
    ("store_module", "folder"),
    [("store.so", "mooncake"), ("store/__init__.py", "mooncake"), ("store.so", "bin")],
    ids=["0.3.13", "0.3.14", "from source"],
)
def test_mooncakes_servers_are_found(tmp_path, monkeypatch, store_module, folder):
    programs = [tmp_path / folder / name for name in ("mooncake_master", "mooncake_client")]
    (tmp_path / folder).mkdir()
    for program in programs:
        program.touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setitem(sys.modules, "mooncake", Mock(__path__=[str(tmp_path / "mooncake")]))
    monkeypatch.setitem(sys.modules, "mooncake.store", Mock(__file__=str(tmp_path / "mooncake" / store_module)))
    started = []
    monkeypatch.setattr(contenders, "_start_server", lambda _, command, __: started.append(shutil.which(command[0])))
    monkeypatch.setattr(contenders, "set_foreign_variables", Mock())
    monkeypatch.setattr(contenders.Mooncake, "_set_up", Mock())

    contenders.Mooncake(ExitStack(), np.zeros((1, 1), np.uint8), is_local=False)
    assert started == list(map(str, programs))
