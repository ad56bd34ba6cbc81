"""Finds the engine's names that an adapter's source uses, and compares them with its declarations. It needs no engine.

The source passes ``mypy --strict`` without the engine, so each of the engine's objects enters it through an import or an
annotation with ``Any`` or an alias of it. This follows such values through assignments, loops and calls. Their classes are not
known, so a use is matched by its identifier alone. A name that is computed at run time is not seen.
"""

import ast
import re
from collections import deque
from pathlib import Path
from typing import NamedTuple

from kvferry.workers.features.declarations import list_needs

_PROBES = {"getattr", "hasattr", "setattr", "delattr", "intercept"}
_STACK_SEARCHES = {"find_on_stack", "require_on_stack"}
# These return one of their arguments, or its items or attributes.
_TRANSPARENT = {"copy", "enumerate", "filter", "getattr", "iter", "list", "next", "reversed", "sorted", "tuple", "type", "zip"}
_PYTHON_NAMES = {"name", "value", "_replace"}.union(*map(dir, (dict, list, set, str, bytes, int, deque)))
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


class Use(NamedTuple):
    """``node`` is the attribute, string or import in which the identifier ``name`` stands."""

    path: Path
    node: ast.AST
    name: str
    is_patch: bool = False

    def __str__(self):
        return f"{self.path}:{self.node.lineno}: {self.name}{' is patched' * self.is_patch}"


class Sources:
    """The parsed files of an adapter for the engine ``package``. ``aliases`` are its other names for ``Any``."""

    def __init__(self, package, paths, aliases=()):
        self.package = package
        self.trees = {path: ast.parse(path.read_text()) for path in paths}
        self.fields = set()
        self.functions = set()
        self._aliases = {"Any", *aliases}
        for tree in self.trees.values():
            self._note_annotations(tree)

    def list_uses(self):
        uses = []
        for path, tree in self.trees.items():
            uses += _Module(self, path, tree).list_uses()
        return [use for use in uses if not use.name.startswith(("kvferry", "_kvferry", "__"))]

    def is_untyped(self, annotation):
        return annotation is not None and any(_name(node) in self._aliases for node in ast.walk(annotation))

    def _note_annotations(self, tree):
        for node in ast.walk(tree):
            if isinstance(node, _FUNCTIONS) and self.is_untyped(node.returns) and node.name not in _PYTHON_NAMES:
                is_property = any("property" in _name(each) for each in node.decorator_list)
                (self.fields if is_property else self.functions).add(node.name)
            elif isinstance(node, ast.ClassDef):
                annotated = [each for each in node.body if isinstance(each, ast.AnnAssign)]
                self.fields.update(_name(each.target) for each in annotated if self.is_untyped(each.annotation))


class _Module:
    def __init__(self, sources, path, tree):
        self._sources = sources
        self._path = path
        self._constants = {_name(each.targets[0]): each.value for each in tree.body if isinstance(each, ast.Assign)}
        self._shared = set()  # the imports and the attributes of ``self`` that hold engine objects
        self._local = set()
        self._scopes = []
        for statement in tree.body:
            members = statement.body if isinstance(statement, ast.ClassDef) else [statement]
            self._scopes += [list(ast.walk(member)) for member in members]

    def list_uses(self):
        for scope in self._scopes:
            self._follow(scope)
        for scope in self._scopes:
            self._follow(scope)
            for node in scope:
                yield from self._inspect(node, scope)

    def _follow(self, scope):
        self._local = {node.arg for node in scope if isinstance(node, ast.arg) and self._sources.is_untyped(node.annotation)}
        num_known = -1
        while num_known < len(self._local) + len(self._shared):
            num_known = len(self._local) + len(self._shared)
            for node in scope:
                self._note_binding(node)

    def _note_binding(self, node):
        match node:
            case ast.ImportFrom(module, names) if self._is_engine_module(module):
                self._shared.update(each.asname or each.name for each in names)
            case ast.Assign(targets, value) if self._is_engines(value):
                self._bind(*targets)
            case ast.AnnAssign(target, annotation) if self._sources.is_untyped(annotation):
                self._bind(target)
            case ast.NamedExpr(target, value) | ast.For(target, value) | ast.AsyncFor(target, value) if self._is_engines(value):
                self._bind(target)
            case ast.comprehension(target, value) if self._is_engines(value):
                self._bind(target)

    def _bind(self, *targets):
        for target in targets:
            match target:
                case ast.Name(name):
                    self._local.add(name)
                case ast.Attribute(ast.Name("self"), name):
                    self._shared.add(f"self.{name}")
                case ast.Tuple(items) | ast.List(items):
                    self._bind(*items)

    def _is_engine_module(self, name):
        return isinstance(name, str) and name.partition(".")[0] == self._sources.package

    def _is_engines(self, node):
        """Return whether an expression gives one of the engine's objects, or a container of them."""
        match node:
            case ast.Name(name):
                return name in self._local or name in self._shared
            case ast.Attribute(owner, name):
                return name in self._sources.fields or f"{_name(owner)}.{name}" in self._shared or self._is_engines(owner)
            case ast.Call(function, arguments):
                is_passed_on = _name(function) in _TRANSPARENT and any(map(self._is_engines, arguments))
                return is_passed_on or _name(function) in self._sources.functions or self._is_engines(function)
            case ast.Subscript(inner) | ast.Await(inner) | ast.Starred(inner) | ast.NamedExpr(_, inner):
                return self._is_engines(inner)
            case ast.ListComp(inner) | ast.GeneratorExp(inner) | ast.SetComp(inner) | ast.DictComp(_, inner):
                return self._is_engines(inner)
            case ast.BoolOp(_, items) | ast.Tuple(items) | ast.List(items):
                return any(map(self._is_engines, items))
            case ast.IfExp(_, first, second):
                return self._is_engines(first) or self._is_engines(second)
        return False

    def _inspect(self, node, scope):
        match node:
            case ast.ImportFrom(module, names) if self._is_engine_module(module):
                yield from (Use(self._path, each, each.name) for each in names)
            case ast.Attribute(owner, name) if name not in _PYTHON_NAMES and self._is_engines(owner):
                yield Use(self._path, node, name)
            case ast.Call(function, [_, name, *_]) if _name(function) in _PROBES:
                yield from self._list_strings(name, scope, is_patch=_name(function) == "intercept")
            case ast.Call(function, [name, *_]) if _name(function) in _STACK_SEARCHES:
                yield from self._list_strings(name, scope)
            case ast.Compare(ast.Attribute(owner, "name" | "__name__"), _, [names]) if self._is_engines(owner):
                yield from self._list_strings(names, scope)

    def _list_strings(self, expression, scope, *, is_patch=False):
        """Yield the identifiers that an expression can be, if it is a literal, a constant or the variable of a loop over some."""
        sources = []
        match expression:
            case ast.Constant(str(text)) if text.isidentifier():
                yield Use(self._path, expression, text, is_patch)
            case ast.Tuple(items) | ast.List(items) | ast.Set(items) | ast.Dict(items):
                sources = items
            case ast.Name(name) if name in self._constants:
                sources = [self._constants[name]]
            case ast.Name(name):
                loops = [each for each in scope if isinstance(each, ast.For | ast.comprehension)]
                sources = [loop.iter for loop in loops if name in map(_name, ast.walk(loop.target))]
                scope = ()
        for source in sources:
            yield from self._list_strings(source, scope, is_patch=is_patch)


def _name(node):
    return getattr(node, "id", None) or getattr(node, "attr", "")


def list_identifiers(needs):
    """Return the classes, functions and attributes that ``needs`` name, and the last part of each module."""
    identifiers = set()
    for need in needs:
        for name in re.sub(r"\(.*?\)| ", "", need.name).split("|"):
            module, _, path = name.partition(":")
            identifiers.update(path.split("."), module.split(".")[-1:])
    return identifiers


def find_undeclared(adapter, uses, foreign=(), features=None):
    """Return a line for each of ``uses`` that neither the core nor one of ``features``, by default all, declares.

    ``foreign`` has the identifiers of other libraries' objects, such as tensors, that are reached through the engine's.
    """
    parts = list(adapter.core)
    needs = []
    for feature in adapter.features:
        if features is None or feature.name in features:
            parts += feature.parts
            needs += feature.needs
    declared = list_identifiers([*needs, *list_needs(parts)]) | set(foreign)
    patched = list_identifiers(patch.need for part in parts for patch in part.patches)
    return sorted({str(use) for use in uses if use.name not in (patched if use.is_patch else declared)})
