"""Checks that the current tree still offers the released interface. Fix a failure in the code, never in ``released/``."""

import json
import subprocess
import sys

import pytest

from kvferry import __version__
from kvferry.cli import main
from kvferry.common.options import native_allowed, native_required
from tests.compat import probe, python_api, routes, snapshots

WIRING = (
    *("cli", "bench", "sim", "launch", "router", "kvstore.daemon", "transfer.exchange", "transfer.staged", "transfer.native"),
    "transfer.protocol",
    *("workers.vllm", "workers.sglang", "workers.sidecar", "workers.session", "workers.handoff", "workers.client.handoff"),
)
ENTRY_POINTS = (
    "kvferry.cli:main",
    "kvferry.workers.vllm.connector:KvferryConnector",
    "kvferry.workers.sglang.hicache:KvferryStorage",
    "kvferry.workers.sglang.plugin:register",
)
SNAPSHOTS = [(release, name) for name in probe.SECTIONS for release in snapshots.list_releases(f"{name}.json")]
each_release = pytest.mark.parametrize("release", snapshots.RELEASES)


@pytest.fixture(scope="module")
def observed():
    return json.loads(subprocess.check_output([sys.executable, "-m", "tests.compat.probe"], cwd=routes.ROOT))


def assert_none(problems):
    if lines := list(problems):
        pytest.fail("\n".join(lines), pytrace=False)


def find_broken_names(release, current):
    for name, members in snapshots.load("python", release).items():
        if isinstance(current[name], str):
            yield name, current[name]
            continue
        for member, old in members.items():
            new = current[name].get(member, "missing")
            if not python_api.is_compatible(old, new):
                yield f"{name}.{member}", f"was {old or 'an attribute'}, is {new or 'an attribute'}"


def covers(entry, name):
    return name == entry or name.startswith(entry + ("." if ":" in entry else ":"))


@each_release
def test_python_names_of_earlier_releases_keep_working(observed, release):
    tables = snapshots.load_dissolved()
    dissolved = [entry for later in snapshots.RELEASES[snapshots.RELEASES.index(release) :] for entry in tables[later]]
    broken = find_broken_names(release, observed["python"])
    assert_none(f"{name}: {why}" for name, why in broken if not any(covers(entry, name) for entry in dissolved))


@each_release
def test_list_of_allowed_python_api_breaks_has_no_stale_entries(observed, release):
    broken = [name for name, _ in find_broken_names(release, observed["python"])]
    assert_none(entry for entry in snapshots.load_dissolved()[release] if not any(covers(entry, name) for name in broken))


@each_release
def test_api_compatibility_exemptions_cover_only_internal_packages_and_no_public_entry_point(release):
    released = [f"{name}.{member}" for name, members in snapshots.load("python", release).items() for member in members or [""]]
    for entry in snapshots.load_dissolved()[release]:
        assert f"{entry.partition(':')[0]}.".startswith(tuple(f"kvferry.{package}." for package in WIRING)), entry
        assert not any(covers(entry, name) or covers(name, entry) for name in ENTRY_POINTS), entry
        assert any(covers(entry, name) for name in released), f"{entry} was never released"


def test_replacement_of_every_moved_or_aliased_python_name_exists(observed):
    assert_none(f"{name}: {found}" for name, found in observed["targets"].items() if isinstance(found, str))


@each_release
def test_commands_flags_and_environment_variables_of_earlier_releases_keep_working(observed, release):
    parsed = observed["options"][release]
    assert_none(
        change
        for name, option in snapshots.load("options", release).items()
        for text, old in option["values"].items()
        for source, new in zip((option["flag"], option["env"], "bare flag"), parsed[name][text], strict=False)
        for change in snapshots.find_changes(old, new, f"{name} from {source} {text}")
    )


def test_flagless_environment_variables_of_earlier_releases_keep_working():
    assert native_allowed({"KVFERRY_NATIVE": "on"})
    assert not native_allowed({"KVFERRY_NATIVE": "off"})
    assert native_required({"KVFERRY_REQUIRE_CORE": "1"})


@pytest.mark.parametrize("flag", ["-V", "--version", "-h", "--help", "help"])
def test_help_and_version_flags_keep_working(flag, capsys):
    assert main([flag]) == 0
    assert ("daemon" if "h" in flag else f"kvferry {__version__}") in capsys.readouterr().out


@pytest.mark.parametrize(("release", "section"), SNAPSHOTS)
def test_public_interface_is_compatible_with_the_snapshot_of_each_earlier_release(observed, release, section):
    assert_none(snapshots.find_changes(snapshots.load(section, release), observed[section]))


@pytest.mark.parametrize("mode", routes.ROUTES)
def test_http_routes_of_earlier_releases_keep_working(mode):
    current = routes.describe_routes(mode)
    for release in snapshots.RELEASES:
        released = {name: route for name, route in snapshots.load("routes", release).items() if name.startswith(mode)}
        assert_none(snapshots.find_changes(released, current, release))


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
