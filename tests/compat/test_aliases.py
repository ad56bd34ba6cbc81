"""Tests the import hook on a scratch package, in a fresh interpreter per case."""

import subprocess
import sys

import pytest

MODULES = {
    "app.old": "app.new",
    "app.older": "app.old",
    "app.old_tools": "app.tools",
    "app.flat": "app.tools",
    "app.flat.disk": "app.tools.disk.command",
    "app.gone.child": "app.new",
}
NAMES = {
    "app.kept": {"Old": "app.new:New"},
    "app.old": {"Renamed": "app.new:New"},
    "app.dissolved": {"Old": "app.new:New"},
    "app.flat.dissolved": {"Old": "app.new:New"},
}
MEMBERS = {"app.box": {"Box": {"__init__(n)": "size", "n": "size", "put": "items.append"}}}
MAIN = "import sys\nif __name__ == '__main__': print('ran', sys.argv[1:])\n"
FILES = {
    "__init__.py": f"import sys, kvferry._released.aliases as a\n"
    f"sys.meta_path.insert(0, a.AliasFinder({MODULES}, {NAMES}, {MEMBERS}))",
    "new.py": MAIN + "class New: pass",
    "box.py": "class Box:\n def __init__(self, size): self.size, self.items = size, []",
    "kept.py": MAIN + "def __getattr__(name):\n if name == 'lazy': return 1\n raise AttributeError(name)",
    "tools/__init__.py": "VALUE = 1",
    "tools/__main__.py": MAIN,
    "tools/plot.py": "",
    "tools/disk/__init__.py": "",
    "tools/disk/command.py": MAIN,
}
CASES = {
    "same_object": "import app.old, app.new; assert app.old is app.new and app.new.__spec__.name == 'app.new'",
    "moved_twice": "import app.older, app.new; assert app.older is app.new",
    "package": "import app.old_tools.disk.command as a, app.tools.disk.command as b; assert a is b",
    "reorganized_package": "import app.tools; from app.flat import disk, plot, VALUE; assert disk is app.tools.disk.command",
    "removed_parent": "from app.gone import child; import app.new; assert child is app.new",
    "name_is_lazy": "import app.kept as k, sys; assert 'app.new' not in sys.modules; assert k.Old.__name__ == 'New'",
    "own_getattr": "import app.kept as k; assert k.lazy == 1 and not hasattr(k, 'other')",
    "moved_and_renamed": "from app.old import Renamed, New; assert Renamed is New",
    "dissolved": "from app.dissolved import *; from app.flat.dissolved import Old as Other; assert Old is Other",
    "renamed_parameter": "from app.box import Box; assert Box(n=2).size == Box(size=2).size == Box(2).size == 2",
    "renamed_attribute": "from app.box import Box; box = Box(1); box.n += 1; assert box.size == 2",
    "moved_method": "from app.box import Box; box = Box(1); box.put(3); assert box.items == [3]",
    "unknown": "from importlib.util import find_spec as f; assert f('app.old_tools.other') is f('app.other') is None",
}


@pytest.fixture
def python(tmp_path):
    for name, text in FILES.items():
        path = tmp_path / "app" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return lambda *args: subprocess.run(
        [sys.executable, "-Werror", *args], cwd=tmp_path, capture_output=True, text=True, check=False
    )


@pytest.mark.parametrize("case", CASES)
def test_moved_module_is_importable_by_its_old_name(python, case):
    result = python("-c", CASES[case])
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize("module", ["app.old", "app.older", "app.kept", "app.old_tools", "app.flat", "app.flat.disk"])
def test_moved_module_runs_as_main_by_its_old_name(python, module):
    result = python("-m", module, "--flag")
    assert result.stdout == "ran ['--flag']\n", result.stderr
