"""Every commit gets its own, increasing version. tests/system/wheel/test_upgrades.py installs them with pip."""

import importlib.metadata
import re
import sys

import pytest
from packaging.version import Version

import kvferry
from tests.support.source_trees import Repository, run


@pytest.fixture
def repository(tmp_path):
    repository = Repository(tmp_path / "repository")
    repository.commit("first", 0)
    return repository


def read_version(tree, **variables):
    text = run(sys.executable, "-S", tree / "scripts/version.py", **variables)
    assert str(Version(text)) == text
    return Version(text)


def test_package_reports_the_installed_version():
    assert kvferry.__version__ == importlib.metadata.version("kvferry")


def test_clones_archives_and_copies_of_a_commit_have_the_same_version(repository, tmp_path):
    repository.commit("second", 61)
    version = read_version(repository.path, TZ="Asia/Tokyo")
    assert re.fullmatch(rf"0\.2\.0\.dev20270115080101\+g{repository.git('rev-parse', 'HEAD')[:8]}\.s\w{{8}}", str(version))
    for form in ("shallow clone", "partial clone", "archive"):
        assert read_version(repository.export(form, tmp_path / form)) == version, form
    assert read_version(repository.export("copy", tmp_path / "copy")).public == version.public


def test_versions_increase_when_commit_times_do_not(repository):
    versions = [read_version(repository.path)]
    for code, seconds in enumerate([0, 0, -3600, 10]):
        repository.commit(code, seconds)
        versions.append(read_version(repository.path))
    assert [version.dev % 100 for version in versions] == [0, 1, 2, 3, 10]


@pytest.mark.parametrize("form", ["checkout", "archive", "copy"])
def test_edits_change_the_version_and_build_output_does_not(repository, tmp_path, form):
    tree = repository.export(form, tmp_path / "tree")
    version = read_version(tree)
    (tree / "transfer/__pycache__").mkdir()
    (tree / "transfer/__pycache__/code.pyc").touch()
    (tree / "kvferry/native/_core.abi3.so").touch()
    assert read_version(tree) == version
    (tree / "transfer/code.py").write_text("CODE = 'edited'\n")
    assert read_version(tree) != version


@pytest.mark.parametrize("form", ["checkout", "shallow clone", "archive"])
@pytest.mark.parametrize("release", ["0.2.0", "0.2.0rc1"])
def test_tagged_commit_has_the_release_version_which_sorts_between_adjacent_commits(repository, tmp_path, form, release):
    before = read_version(repository.path)
    repository.declare(release)
    repository.commit("release", 10)
    repository.git("tag", f"v{release}")
    assert read_version(repository.export(form, tmp_path / "release")) == Version(release)
    repository.commit("fix", 20)
    assert before < Version(release) < read_version(repository.export(form, tmp_path / "fix")) < Version("0.2.1.dev0")


def test_version_of_a_source_copy_ignores_an_enclosing_repository_and_needs_no_git(repository):
    assert read_version(repository.export("copy", repository.path / "build/copy")).local.startswith("s")
    assert read_version(repository.path, PATH="/nonexistent").local.startswith("s")


def test_build_version_variable_overrides_the_computed_version(repository):
    assert read_version(repository.path, KVFERRY_BUILD_VERSION="1.2.0") == Version("1.2.0")
    assert read_version(repository.path, KVFERRY_BUILD_VERSION="") == read_version(repository.path)
