"""The router uses only the public interfaces of Python, ssl, asyncio, uvloop and aiohttp."""

import ast
import importlib
import inspect
import re
from pathlib import Path

import pytest

import kvferry.router

ROOT = Path(kvferry.router.__file__).parent
NAMED_TUPLE_METHODS = {"_asdict", "_replace", "_fields", "_make"}


@pytest.fixture(scope="module")
def nodes():
    """The syntax nodes of each module of the router."""
    found = {}
    for path in ROOT.rglob("*.py"):
        if "node_modules" not in path.parts:
            module = ".".join(("kvferry", "router", *path.relative_to(ROOT).with_suffix("").parts))
            found[module] = list(ast.walk(ast.parse(path.read_text())))
    return found


def is_private(name):
    return name.startswith("_") and not name.endswith("__")


def select(nodes, kind):
    return [(module, node) for module in nodes for node in nodes[module] if isinstance(node, kind)]


def list_defined(tree):
    """Return the functions, variables and attributes of ``self`` that a syntax tree defines."""
    nodes = list(ast.walk(tree))
    stored = [node for node in nodes if isinstance(getattr(node, "ctx", None), ast.Store)]
    return {
        *(node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)),
        *(node.id for node in stored if isinstance(node, ast.Name)),
        *(node.attr for node in stored if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "self"),
    }


def test_no_private_module_or_name_is_imported(nodes):
    names = [alias.name for _, node in select(nodes, ast.Import) for alias in node.names]
    names += [f"{node.module}.{alias.name}" for _, node in select(nodes, ast.ImportFrom) for alias in node.names]
    # The submodules of asyncio and uvloop are undocumented.
    assert [name for name in names if any(map(is_private, name.split("."))) or re.match(r"(asyncio|uvloop)\.\w+\.", name)] == []


def test_router_accesses_no_private_attribute_of_a_library(nodes):
    own = NAMED_TUPLE_METHODS.union(*(list_defined(tree) for _, tree in select(nodes, ast.Module)))
    foreign = [
        (module, node.attr) for module, node in select(nodes, ast.Attribute) if is_private(node.attr) and node.attr not in own
    ]
    calls = [(module, ast.unparse(node)) for module, node in select(nodes, ast.Call)]
    assert foreign + [call for call in calls if re.match(r"(get|set|has)attr\(.*, '_[a-z]", call[1])] == []


def test_subclasses_share_no_private_name_with_a_librarys_class(nodes):
    shared = []
    num_checked = 0
    for module, node in select(nodes, ast.ClassDef):
        kind = getattr(importlib.import_module(module), node.name, object) if node.bases else object
        for base in kind.__mro__:
            if base.__module__.startswith(("aiohttp", "asyncio", "ssl")):
                used = list_defined(node) | {each.attr for each in ast.walk(node) if isinstance(each, ast.Attribute)}
                names = used & list_defined(ast.parse(inspect.getsource(base)))
                shared += [(node.name, name) for name in names if is_private(name)]
                num_checked += 1
    assert num_checked
    assert shared == []
