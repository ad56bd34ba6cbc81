"""Removes or renames each name that an adapter declares. Use it in the engine's environment.

:func:`remove_name` takes a name out of the real engine, which shows what the start-up check decides. The engine's own code then
breaks, unlike that of a release that has renamed it. To run an engine, :func:`rename_name` changes the other side instead: the
adapter's code and the check look for another identifier, which the engine does not have.
"""

import ast
import gc
import importlib
import inspect
import re
import sys
from contextlib import ExitStack, contextmanager
from functools import cache, reduce
from pathlib import Path
from types import CodeType, FunctionType
from typing import NamedTuple
from unittest import mock

from kvferry.errors import ConfigError
from kvferry.workers import engine_check
from kvferry.workers.features.declarations import list_needs
from kvferry.workers.features.feature_set import FeatureSet, check_core, find_version


class Case(NamedTuple):
    """A declared name that the installed engine has. ``feature`` is None for the core."""

    need: engine_check.Need
    feature: object
    place: str

    @property
    def names(self):
        """The alternatives, without their parameters."""
        return sorted({re.sub(r"\(.*", "", each).strip() for each in self.need.name.split("|")})

    @property
    def identifiers(self):
        return {re.split(r"[.:]", name)[-1] for name in self.names}


def list_cases(adapter):
    cases = []
    for part in adapter.core:
        cases += [Case(need, None, part.place) for need in list_needs([part])]
    for feature in adapter.features:
        for part in feature.parts:
            cases += [Case(need, feature.name, part.place) for need in (*feature.needs, *list_needs([part]))]
    return [case for case in cases if any(map(engine_check._exists, case.names))]


def decide(adapter, case):
    """Return why the engine refuses to start or runs without the case's feature, or "" if it does neither."""
    try:
        check_core(adapter, case.place)
    except ConfigError as error:
        return str(error)
    off = case.feature and FeatureSet(adapter, "all").find_obstacle(case.feature, case.place)
    return off.reason if off else ""


def list_unnoticed(adapter):
    """Remove each required name in turn. Return those whose loss the start-up check does not name."""
    unnoticed = []
    for case in list_cases(adapter):
        if case.need.is_required(find_version(adapter.package)):
            with remove_name(case):
                verdict = decide(adapter, case)
            if not any(identifier in verdict for identifier in case.identifiers):
                unnoticed.append(case.need.name)
    return unnoticed


@contextmanager
def remove_name(case):
    """Delete a name from the engine's modules and classes, and from what the check has parsed of their source."""
    with ExitStack() as stack:
        for name in filter(engine_check._exists, case.names):
            module, _, path = name.partition(":")
            if not path:
                stack.enter_context(mock.patch.dict(sys.modules, {module: None}))
                continue
            *owners, attribute = path.split(".")
            owner = reduce(getattr, owners, importlib.import_module(module))
            for holder in owner.__mro__ if isinstance(owner, type) else (owner, *type(owner).__mro__):
                _remove_attribute(stack, holder, attribute)
            if engine_check._exists(name):  # It is computed on access, or inherited from a built-in class.
                stack.enter_context(_hide({name}))
        yield


def _remove_attribute(stack, holder, name):
    members = getattr(holder, "__dict__", {})
    kind = type if isinstance(holder, type) else object
    if name in members:
        value = members[name]
        try:
            kind.__delattr__(holder, name)
        except TypeError:
            return
        stack.callback(kind.__setattr__, holder, name, value)
    if kind is not type:
        return
    if name in (annotations := members.get("__annotations__", ()) if holder.__module__ != "builtins" else ()):
        stack.enter_context(mock.patch.dict(annotations))
        del annotations[name]
    if name in (assigned := engine_check._list_assignments(inspect.getmodule(holder)).get(holder.__name__, ())):
        assigned.remove(name)
        stack.callback(assigned.add, name)


def _hide(names):
    exists = engine_check._exists
    return mock.patch.object(engine_check, "_exists", lambda name: name.partition("(")[0] not in names and exists(name))


@contextmanager
def rename_name(case, sources, uses):
    """Make the check and the adapter's functions miss a name. ``uses`` are the uses in ``sources`` to rename.

    Import all of the adapter's modules first. Their constants and top-level imports stay as they are.
    """
    renamed = [use for use in uses if use.name in case.identifiers]
    with ExitStack() as stack:
        stack.enter_context(_hide(case.names))
        for path in {use.path for use in renamed}:
            codes = _compile_renamed(path, sources.trees[path], [use for use in renamed if use.path == path])
            for function in _list_functions().get(path.resolve(), ()):
                original = function.__code__
                function.__code__ = codes[original.co_qualname, original.co_firstlineno]
                stack.callback(setattr, function, "__code__", original)
        yield


def _compile_renamed(path, tree, uses):
    with ExitStack() as stack:
        for use in uses:
            if isinstance(use.node, ast.alias):
                fields = {"name": f"{use.name}_lost", "asname": use.node.asname or use.name}
            else:
                fields = {"attr" if isinstance(use.node, ast.Attribute) else "value": f"{use.name}_lost"}
            stack.enter_context(mock.patch.multiple(use.node, **fields))
        pending = [compile(tree, str(path), "exec")]
    codes = {}
    while pending:
        code = pending.pop()
        codes[code.co_qualname, code.co_firstlineno] = code
        pending += [each for each in code.co_consts if isinstance(each, CodeType)]
    return codes


@cache
def _list_functions():
    """Return the functions and methods of the adapters by file, without nested ones, which their parents create anew."""
    functions = {}
    gc.unfreeze()
    for each in gc.get_objects():
        if type(each) is FunctionType and "/workers/" in each.__code__.co_filename and "<" not in each.__code__.co_qualname:
            functions.setdefault(Path(each.__code__.co_filename).resolve(), []).append(each)
    return functions
