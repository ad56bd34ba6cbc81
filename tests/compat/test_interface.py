"""Checks that the current tree still offers the released interface. Never edit ``released/``; see ``breaks.toml``."""

import json
import subprocess
import sys

import pytest

from kvferry import __version__
from kvferry.cli import main
from tests.compat import probe, python_api, routes, snapshots
from tests.compat.breaks import BREAKS, assert_none

SNAPSHOTS = [(release, name) for name in probe.SECTIONS for release in snapshots.list_releases(f"{name}.json")]


@pytest.fixture(scope="module")
def observed():
    return json.loads(subprocess.check_output([sys.executable, "-m", "tests.compat.probe"], cwd=routes.ROOT))


def find_broken_names(current):
    for name, members in snapshots.load("python", snapshots.LATEST).items():
        if isinstance(current[name], str):
            yield f"{name}: {current[name]}"
            continue
        for member, old in members.items():
            new = current[name].get(member, "missing")
            if not python_api.is_compatible(old, new):
                yield f"{name}.{member}: was {old or 'an attribute'}, is {new or 'an attribute'}"


def test_supported_python_names_keep_working(observed):
    assert_none(find_broken_names(observed["python"]))


def test_changelog_names_every_break():
    changelog = (routes.ROOT / "CHANGELOG.md").read_text()
    assert [phrase for phrase in BREAKS.values() if phrase not in changelog] == []


def test_commands_flags_and_environment_variables_keep_working(observed):
    assert_none(
        change
        for name, option in snapshots.load("options", snapshots.LATEST).items()
        for text, old in option["values"].items()
        for source, new in zip((option["flag"], option["env"], "bare flag"), observed["options"][name][text], strict=False)
        for change in snapshots.find_changes(old, new, f"{name} from {source} {text}")
    )


@pytest.mark.parametrize("flag", ["-V", "--version", "-h", "--help", "help"])
def test_help_and_version_flags_keep_working(flag, capsys):
    assert main([flag]) == 0
    assert ("daemon" if "h" in flag else f"kvferry {__version__}") in capsys.readouterr().out


@pytest.mark.parametrize(("release", "section"), SNAPSHOTS)
def test_public_interface_is_compatible_with_the_snapshot_of_each_earlier_release(observed, release, section):
    assert_none(snapshots.find_changes(snapshots.load(section, release), observed[section]))


@pytest.mark.parametrize("mode", routes.ROUTES)
def test_http_routes_of_earlier_releases_keep_working(mode):
    released = {name: route for name, route in snapshots.load("routes", snapshots.LATEST).items() if name.startswith(mode)}
    assert_none(snapshots.find_changes(released, routes.describe_routes(mode)))


@pytest.mark.parametrize(
    ("new", "compatible"),
    [
        ("(a=, b=, d=, *, c, e=)", True),
        ("(a, b=, c=)", True),
        ("(x, b=, *, c)", False),
        ("(a, d=, b=, *, c)", False),
        ("(a, b, *, c)", False),
        ("(a, *, b=, c)", False),
        ("(a, b=)", False),
        ("(a, b=, *, c, d)", False),
        ("async (a, b=, *, c)", False),
        ("", False),
    ],
)
def test_signature_comparison_detects_incompatible_changes(new, compatible):
    assert python_api.is_compatible("(a, b=, *, c)", new) == compatible
