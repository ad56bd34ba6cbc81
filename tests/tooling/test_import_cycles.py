"""No module of the source imports itself through others. Imports in functions and under ``TYPE_CHECKING`` count too."""

import ast
import graphlib
import os
from pathlib import Path

import pytest

SOURCE = Path(__file__).parents[2] / "kvferry"
# An import is a statement, and only these fields of a node hold statements.
BLOCKS = ("body", "orelse", "finalbody", "handlers", "cases")


def find_modules(root):
    """Return the path of each module in the package ``root``, by its dotted name."""
    modules = {}
    for folder, subfolders, files in os.walk(root, followlinks=True):
        subfolders[:] = [name for name in subfolders if name != "node_modules"]
        for name in files:
            if name.endswith(".py"):
                path = Path(folder, name)
                parts = path.relative_to(root.parent).with_suffix("").parts
                modules[".".join(parts).removesuffix(".__init__")] = path
    return modules


def list_imports(node, modules):
    """Yield the name of each module that a statement in ``node`` imports. Ruff forbids relative imports."""
    if isinstance(node, ast.Import):
        for alias in node.names:
            yield alias.name
    elif isinstance(node, ast.ImportFrom):
        for alias in node.names:
            submodule = f"{node.module}.{alias.name}"
            yield submodule if submodule in modules else node.module
    for block in BLOCKS:
        for child in getattr(node, block, ()):
            yield from list_imports(child, modules)


def find_cycle(root):
    """Return the modules of one import cycle, or an empty list."""
    modules = find_modules(root)
    graph = {}
    for name, path in modules.items():
        source = path.read_text(encoding="utf-8")
        graph[name] = set(list_imports(ast.parse(source), modules)) - {name}
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        return error.args[1][::-1]
    return []


def test_the_source_has_no_import_cycle():
    assert "kvferry.transfer.send.link" in find_modules(SOURCE), "the symlinked packages are searched"
    cycle = find_cycle(SOURCE)
    assert not cycle, " imports ".join(cycle)


@pytest.mark.parametrize(
    "statement",
    [
        "import package.first",
        "if TYPE_CHECKING:\n    from package.first import Name",
        "def load():\n    from package import first",
    ],
)
def test_a_cycle_is_found_through_each_kind_of_import(tmp_path, statement):
    package = tmp_path / "package"
    package.mkdir()
    (package / "first.py").write_text("from package.second import Name")
    (package / "second.py").write_text(statement)
    assert set(find_cycle(package)) == {"package.first", "package.second"}
