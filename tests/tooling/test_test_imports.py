"""Nothing imports from a test file, so each can be changed, moved or deleted on its own."""

import re
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
# Parsing every file would take seconds. Ruff forbids relative imports.
IMPORT = re.compile(r"^ *(?:from|import) tests\b[\w., ]*(?:\([^)]*\))?", re.MULTILINE)


def find_test_imports(source):
    return [statement for statement in IMPORT.findall(source) if re.search(r"\btest_", statement)]


def test_no_module_imports_from_a_test_file():
    paths = list(TESTS.rglob("*.py"))
    assert Path(__file__) in paths
    for path in paths:
        assert not find_test_imports(path.read_text()), f"move what {path} imports from a test file into a support module"


@pytest.mark.parametrize(
    "statement",
    [
        "import tests.router.test_api",
        "    from tests.router.test_api import call",
        "from tests.router import test_api",
        "from tests.router import (\n    rig,\n    test_api,\n)",
    ],
)
def test_each_kind_of_import_from_a_test_file_is_found(statement):
    assert find_test_imports(f"from tests.router import rig\n{statement}\n") == [statement]
