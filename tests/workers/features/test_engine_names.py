"""The tools that check an adapter's declarations find what is planted in a small one. pytest stands in for the engine."""

import runpy
from types import SimpleNamespace

import pytest

from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.features.declarations import EngineAdapter, Feature, Part, declare_needs
from tests.support.engine_names import losses
from tests.support.engine_names.uses import Sources, find_undeclared

SOURCE = """
from typing import Any

NAMES = ("in_constant",)

def read(item: Any):
    return getattr(item, "nodeid", "default")

class Side:
    def __init__(self, config: Any, own: int):
        from pytest import imported
        self._items = config.stash
        intercept(config, "stash", own.typed)
        find_on_stack("OnStack")

    def run(self):
        for each in sorted(self._items.values()):
            if each.in_loop.name == "MEMBER":
                return [hasattr(read(each), name) for name in NAMES]
"""
CORE = Part("scheduler", declare_needs("to test", {"pytest:": "Config.stash ExitCode.OK approx(rel) CallInfo.when"}))
FEATURE = Feature(OptionalFeature.AUDITS, "", (Part("scheduler", declare_needs("to test", {"pytest:": "Item.nodeid"})),))
ADAPTER = EngineAdapter("pytest", "pytest", ("1.0",), (CORE,), (FEATURE,))


@pytest.fixture
def path(tmp_path):
    (tmp_path / "workers").mkdir()
    (tmp_path / "workers/side.py").write_text(SOURCE)
    return tmp_path / "workers/side.py"


def test_each_kind_of_undeclared_use_is_found(path):
    lines = find_undeclared(ADAPTER, Sources("pytest", [path]).list_uses(), features=())
    found = {line.partition(": ")[2] for line in lines}
    assert found == {"nodeid", "imported", "stash is patched", "OnStack", "in_loop", "MEMBER", "in_constant"}


def test_removed_names_are_noticed_and_restored():
    assert losses.list_unnoticed(ADAPTER) == []
    assert [losses.decide(ADAPTER, case) for case in losses.list_cases(ADAPTER)] == [""] * 5


def test_renamed_name_is_missed_by_the_check_and_by_the_code(path):
    read = runpy.run_path(str(path))["read"]
    sources = Sources("pytest", [path])
    case = losses.list_cases(ADAPTER)[-1]
    with losses.rename_name(case, sources, sources.list_uses()):
        assert read(SimpleNamespace(nodeid="real")) == "default"
        assert "Item.nodeid" in losses.decide(ADAPTER, case)
    assert read(SimpleNamespace(nodeid="real")) == "real"
