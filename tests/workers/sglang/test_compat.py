import ast
from pathlib import Path

from kvferry.workers.sglang.compat import needs

PACKAGE = Path(needs.__file__).parents[1]


def test_sglang_is_imported_only_in_the_compat_package_and_only_by_names_that_the_api_check_covers():
    groups = [group for group in vars(needs).values() if isinstance(group, tuple) and group is not needs.TESTED]
    checked = [need.name for group in groups for need in group]
    imports = [
        (path, node.module, alias.name)
        for path in PACKAGE.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.ImportFrom) and node.module.startswith("sglang")
        for alias in node.names
    ]
    assert {path.parent.name for path, _, _ in imports} == {"compat"}
    for _, module, name in imports:
        assert any(each.startswith((f"{module}:{name}", f"{module}.{name}:")) for each in checked), f"{module}:{name}"
