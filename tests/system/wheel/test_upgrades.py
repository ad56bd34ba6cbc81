"""pip replaces an earlier commit's code with a later one's, whichever form the source has."""

import sys

import pytest
from packaging.version import Version

from tests.support.source_trees import Repository, run

PIP = (sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", "--no-cache-dir")
REPORT = "import kvferry, kvferry.transfer.code as module; print(kvferry.__version__, module.CODE)"


@pytest.mark.parametrize(
    "forms",
    [
        ("git URL", "sdist", "archive", "copy"),
        pytest.param(("copy", "copy", "archive", "archive", "sdist", "sdist"), marks=pytest.mark.extended),
        pytest.param(("checkout", "checkout", "shallow clone", "shallow clone", "git URL"), marks=pytest.mark.extended),
    ],
    ids=", ".join,
)
def test_installing_a_newer_wheel_replaces_the_installed_code(tmp_path, forms):
    repository = Repository(tmp_path / "repository")
    python = tmp_path / "venv/bin/python"
    versions = [Version("0.2.0.dev0")]
    run(sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv")
    for number, form in enumerate(forms):
        repository.commit(number, 10 * number)
        source = f"git+{repository.path.as_uri()}" if form == "git URL" else repository.export(form, tmp_path / f"tree{number}")
        run(*PIP, "wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", wheels := tmp_path / f"wheels{number}", source)
        run(*PIP, "--python", python, "install", "--upgrade", "--no-deps", "--no-index", *wheels.iterdir())
        version, code = run(python, "-I", "-c", REPORT).split()
        assert code == str(number), form
        assert Version(version) > versions[-1], form
        versions.append(Version(version))
