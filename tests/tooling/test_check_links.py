"""Tests for the Markdown link checker."""

import subprocess
import sys

import pytest

GUIDE = """# The `--path` flag: shm & TCP
## Limits
## Limits
<a id="custom"></a>

```sh
# A comment
```
"""


@pytest.fixture
def check(tmp_path, pytestconfig):
    def run(readme):
        (tmp_path / "docs").mkdir()
        (tmp_path / "docs/a guide.md").write_text(GUIDE)
        (tmp_path / "README.md").write_text(readme)
        command = [sys.executable, pytestconfig.rootpath / "scripts/check_links.py", tmp_path]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    return run


def test_valid_links_pass(check):
    links = [f"docs/a%20guide.md#{anchor}" for anchor in ("the---path-flag-shm--tcp", "limits", "limits-1", "custom")]
    links += ["#intro", "docs/", "/README.md", "https://example.invalid/page"]
    result = check("# Intro\n`[code](absent.md)`\n" + "\n".join(f"[text]({link})" for link in links))
    assert result.returncode == 0, result


@pytest.mark.parametrize(
    ("markdown", "problem"),
    [
        ("| a |\n|---|\n| [text](absent.md) |", "absent.md: no such file"),
        ("![chart](absent.svg)", "absent.svg: no such file"),
        ('<img src="absent.png">', "absent.png: no such file"),
        ("[text][ref]\n\n[ref]: #absent", "#absent: no such heading"),
        ("[text](<docs/a guide.md#a-comment>)", "docs/a%20guide.md#a-comment: no such heading"),
        ("[text](..)", "..: points outside the repository"),
    ],
)
def test_broken_links_fail(check, markdown, problem):
    result = check(markdown)
    assert (result.returncode, result.stdout) == (1, f"README.md: {problem}\n")
