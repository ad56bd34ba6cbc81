"""The modules that features import late are those against which mypy has checked their declarations."""

import ast
import importlib
import inspect
import pkgutil

import pytest

from kvferry.workers.features.declarations import LateModule
from kvferry.workers.sglang import features as sglang_features
from kvferry.workers.vllm import features as vllm_features
from tests.support.entry_points import list_entry_points


def read_imports(module):
    """Return the full name of all that the source of ``module`` imports, by the name that it binds."""
    imports = {}
    for node in ast.walk(ast.parse(inspect.getsource(module))):
        if isinstance(node, ast.ImportFrom):
            imports |= {each.asname or each.name: f"{node.module}.{each.name}" for each in node.names}
    return imports


@pytest.mark.parametrize("package", [vllm_features, sglang_features], ids=["vllm", "sglang"])
def test_each_late_module_is_the_one_that_type_checkers_import(package):
    checked = set()
    submodules = pkgutil.iter_modules(getattr(package, "__path__", []), f"{package.__name__}.")
    for module in [package, *(importlib.import_module(found.name) for found in submodules)]:
        imports = read_imports(module)
        for name, value in vars(module).items():
            if isinstance(value, LateModule):
                assert value._module == imports.get(name), module.__name__
                checked.add(value._module)
    assert checked == {function.module for _, function in list_entry_points(package.ADAPTER)}
