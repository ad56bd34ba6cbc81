import sys

import pytest

from kvferry.errors import ConfigError
from kvferry.workers.engine_check import Need, check_engine, find_missing

SOURCE = """
import dataclasses, functools

LIMIT = None

def traced(function):
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))

class Base:
    def start(self, other):
        self.left, self.right = 1, 2
        self.typed: int = self.only_read
        other.foreign = self.left.nested = 3

class Runner(Base):
    declared: int

    @property
    def size(self): ...

    @traced
    def load(self, path, *, strict=False, **others): ...

@dataclasses.dataclass
class Request:
    tokens: list = dataclasses.field(default_factory=list)
"""
PRESENT = [Need("toy_engine:Runner.load", "weight updates")]
TESTED = ("0.9", "0.10", "0.12")


@pytest.fixture(autouse=True)
def toy_engine(tmp_path, monkeypatch):
    (tmp_path / "toy_engine.py").write_text(SOURCE)
    (tmp_path / "toy_broken.py").write_text("import toy_library")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delenv("KVFERRY_ALLOW_UNTESTED_ENGINE", raising=False)
    yield
    sys.modules.pop("toy_engine", None)


def test_engine_api_check_finds_modules_classes_attributes_and_parameters():
    paths = [
        "LIMIT",
        "Runner",
        "Runner.size",
        "Runner.declared",
        "Runner.right",
        "Runner.typed",
        "Request.tokens",
        "Request(tokens)",
    ]
    names = ["toy_engine", "toy_gone:Runner | toy_engine:Runner", "toy_engine:Runner.load(path, strict)"]
    assert find_missing(Need(name, "") for name in (*names, *(f"toy_engine:{path}" for path in paths))) == []


def test_similar_attribute_names_do_not_satisfy_the_engine_check(caplog):
    paths = ["Gone", "Gone.load", "Runner.only_read", "Runner.foreign", "Runner.nested", "Request.left", "Runner.left.real"]
    calls = ["Runner.load(version)", "Runner.load(path,version)", "Runner.left(path)", "LIMIT(path)"]
    names = ["toy_gone.sub:Runner", "toy_gone | toy_engine:Gone", *(f"toy_engine:{path}" for path in (*paths, *calls))]
    needs = [Need(name, "") for name in names]
    assert find_missing(needs) == needs
    assert not caplog.records


def test_failed_import_logs_its_cause(caplog):
    assert find_missing([Need("toy_broken", "")])
    assert "toy_library" in caplog.text


def test_malformed_name_of_a_required_engine_api_is_an_error():
    with pytest.raises(ValueError, match="does not have the form"):
        find_missing([Need("toy_engine:Runner:load", "")])


@pytest.mark.parametrize(
    ("installed", "num_warnings"),
    [("0.10.2+cpu", 0), ("0.12rc1", 0), ("0.11.0", 1), ("0.100.0", 1), ("1.0.0", 1), ("dev", 1), ("0.1.dev7+gabc", 1)],
)
def test_untested_engine_version_runs_with_one_warning(installed, num_warnings, caplog):
    check_engine("Toy", installed, TESTED, PRESENT)
    assert [f"not {installed}" in message for message in caplog.messages] == [True] * num_warnings


def test_engine_version_that_is_too_old_runs_only_with_the_override(monkeypatch, caplog):
    with pytest.raises(ConfigError, match="KVFERRY_ALLOW_UNTESTED_ENGINE=1"):
        check_engine("Toy", "0.8.5", TESTED, PRESENT)
    monkeypatch.setenv("KVFERRY_ALLOW_UNTESTED_ENGINE", "1")
    check_engine("Toy", "0.8.5", TESTED, PRESENT)
    assert "not 0.8.5" in caplog.text


@pytest.mark.parametrize("installed", ["0.10.0", "0.13.0"])
def test_error_lists_every_missing_engine_api(installed):
    needs = [Need("toy_engine:Runner.reload", "weight updates"), *PRESENT, Need("toy_gone", "adapters")]
    with pytest.raises(ConfigError, match=r"lacks toy_engine:Runner.reload \(weight updates\); toy_gone \(adapters\)"):
        check_engine("Toy", installed, TESTED, needs)
