"""The release workflow's check of a tag against the versions in the repository."""

import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def check(root, tag):
    result = subprocess.run([sys.executable, root / "scripts/check_version.py", tag], capture_output=True, text=True, check=False)
    assert bool(result.returncode) == bool(result.stderr)
    return result.stderr.splitlines()


def test_the_package_and_the_chart_have_one_version():
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["kvferry"]["version"]
    assert check(ROOT, f"v{version}") == []


@pytest.mark.parametrize(
    ("tag", "chart_version", "problems"),
    [
        ("v1.2.0rc1", "1.2.0-rc.1", []),
        ("v1.2.0rc1", "1.2.0", ["version is 1.2.0, but the tag v1.2.0rc1 needs 1.2.0-rc.1"]),
        ("v1.2.0", "1.2.0", ["pyproject.toml: version is 1.2.0rc1", "appVersion is 1.2.0rc1"]),
        ("v1.2.0rc1-final", "1.2.0-rc.1", ["is not a release tag"]),
    ],
)
def test_each_version_that_differs_from_the_tag_is_named(tmp_path, tag, chart_version, problems):
    for folder in ("scripts", "docker/chart"):
        (tmp_path / folder).mkdir(parents=True)
    shutil.copy(ROOT / "scripts/check_version.py", tmp_path / "scripts")
    (tmp_path / "pyproject.toml").write_text('[tool.kvferry]\nversion = "1.2.0rc1"\n')
    (tmp_path / "docker/chart/Chart.yaml").write_text(f'apiVersion: v2\nversion: {chart_version}\nappVersion: "1.2.0rc1"\n')
    assert all(problem in line for problem, line in zip(problems, check(tmp_path, tag), strict=True))
