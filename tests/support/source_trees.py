"""A small Git repository with the real packaging files, and the other forms in which its commits reach a build."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
START = 1_800_000_000  # 2027-01-15 08:00:00 UTC
_FILES = (
    *(".gitattributes", ".git_archival.txt", ".gitignore", "LICENSE", "MANIFEST.in", "README.md", "pyproject.toml", "setup.py"),
    *("scripts/version.py", "kvferry/__init__.py", "kvferry/common/values.py"),
    "kvferry/common/version.py",
)
# The core's sources are not copied, so the compiler only has to create its output.
_COMPILER = Path(__file__).with_name("empty-compiler")
_ENVIRONMENT = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1", "CXX": str(_COMPILER)}


def run(*command, cwd=None, **variables):
    """Run a command that must succeed, without the user's configuration, and return its output."""
    return subprocess.check_output(command, cwd=cwd, env=_ENVIRONMENT | variables, text=True).strip()


class Repository:
    def __init__(self, path):
        self.path = path
        for name in _FILES:
            (path / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, path / name)
        (path / "transfer").mkdir()
        (path / "kvferry/native").mkdir()
        (path / "kvferry/native/core.hpp").touch()
        (path / "kvferry/transfer").symlink_to("../transfer")
        self.git("init", "--quiet")
        self.git("config", "uploadpack.allowFilter", "true")
        self.declare("0.2.0.dev0")

    def git(self, *arguments, **variables):
        return run("git", "-c", "user.name=a", "-c", "user.email=a@example.com", *arguments, cwd=self.path, **variables)

    def declare(self, version):
        before, table, after = (self.path / "pyproject.toml").read_text().partition("[tool.kvferry]\n")
        (self.path / "pyproject.toml").write_text(f'{before}{table}version = "{version}"\n{after[after.index("[") :]}')

    def commit(self, code, seconds):
        """Commit a module whose ``CODE`` has this value, ``seconds`` after ``START``."""
        (module := self.path / "transfer/code.py").write_text(f"CODE = {code!r}\n")
        for path in (module, *(self.path / name for name in _FILES), self.path / "kvferry/native/core.hpp"):
            os.utime(path, (START + seconds,) * 2)
        self.git("add", "--all")
        self.git("commit", "--quiet", "--message=change", GIT_COMMITTER_DATE=f"{START + seconds} +0000")

    def export(self, form, target):
        """Return a directory with the current commit in this form."""
        match form:
            case "checkout":
                return self.path
            case "shallow clone" | "partial clone":
                option = "--depth=1" if form == "shallow clone" else "--filter=blob:none"
                self.git("clone", "--quiet", option, self.path.as_uri(), target)
            case "copy":
                shutil.copytree(self.path, target, symlinks=True, ignore=shutil.ignore_patterns(".git"))
            case "archive":
                self.git("archive", f"--output={target}.tar", f"--prefix={target.name}/", "HEAD")
                run("tar", "-xf", f"{target}.tar", cwd=target.parent)
            case "sdist":
                run(sys.executable, "setup.py", "--quiet", "sdist", f"--dist-dir={target}", cwd=self.path)
                run("tar", "-xf", *target.iterdir(), "--strip-components=1", cwd=target)
        return target
