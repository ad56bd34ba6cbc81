"""Decides at start-up whether the installed vLLM or SGLang has each name that kvferry uses, and wraps their methods."""

from __future__ import annotations

import ast
import importlib
import inspect
import logging
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache, wraps
from types import ModuleType
from typing import Any

from kvferry.common.options import untested_engine_allowed
from kvferry.errors import ConfigError
from kvferry.workers.signatures import pass_on_new_arguments

log = logging.getLogger(__name__)

_NAME = re.compile(r"(?P<module>[\w.]+)(?::(?P<path>[\w.]+)(?:\((?P<parameters>[\w, ]+)\))?)?")
# setuptools-scm gives these versions to a build from a checkout without tags.
_UNTAGGED = ("0.0.", "0.1.dev")


@dataclass(frozen=True, slots=True)
class Need:
    """Something in an engine that kvferry imports, calls, reads or patches.

    Attributes:
        name: ``module:Class.attribute``. The last attribute may also be a declared field, or be assigned to ``self`` in the code
            of the class or of a base. The suffix ``(a, b)`` requires named parameters, and ``x | y`` lists alternatives.
        purpose: What kvferry uses it for, as the user reads it in the error.
        since: The first minor version, such as "0.36", that is known to have it. kvferry probes for the name, and takes its
            absence from an earlier release as normal. In a later one, the name has changed, and the probe would mislead.
        is_optional: kvferry probes for the name, and stays correct in any release that lacks it.
    """

    name: str
    purpose: str
    since: str = ""
    is_optional: bool = False

    def is_required(self, installed: str) -> bool:
        """Return whether the release ``installed`` must have the name. An unknown release counts as an early one."""
        return not self.is_optional and (_parse_minor(installed) or (0, 0)) >= (_parse_minor(self.since) or (0, 0))


def find_missing(needs: Iterable[Need], installed: str = "") -> list[Need]:
    """Import the modules of ``needs``, and return those that the engine's release ``installed`` must have but lacks.

    Raises ValueError for a malformed name.
    """
    required = [need for need in needs if need.is_required(installed)]
    return [need for need in required if not any(_exists(name.strip()) for name in need.name.split("|"))]


def check_engine(engine: str, installed: str, tested: Sequence[str], needs: Iterable[Need]) -> None:
    """Accept an engine that has all ``needs``, with a warning unless its minor version, such as "0.35", is in ``tested``.

    Raises:
        ConfigError: Something is missing, or the release predates all tested ones and KVFERRY_ALLOW_UNTESTED_ENGINE is not set.
    """
    minor = _parse_minor(installed)
    tested_minors = [each for each in map(_parse_minor, tested) if each]
    summary = f"kvferry is tested with {engine} {', '.join(tested)}"
    if minor and minor < min(tested_minors) and not untested_engine_allowed():
        raise ConfigError(
            f"{summary}, not {installed}", hint=f"Upgrade {engine}, or set KVFERRY_ALLOW_UNTESTED_ENGINE=1 to try this version."
        )
    if missing := find_missing(needs, installed):
        raise ConfigError(
            f"kvferry cannot run in {engine} {installed}",
            why="it lacks " + "; ".join(f"{need.name} ({need.purpose})" for need in missing),
            hint=f"{summary}. Install a tested version, or upgrade kvferry.",
        )
    if minor not in tested_minors:
        log.warning(
            "%s, not %s. The start-up check found everything that it uses; compare the output with that of a single %s server",
            summary,
            installed,
            engine,
        )


def intercept(target: object, method: str, handler: Callable[..., Any]) -> None:
    """Route calls of ``method`` on this one object or class through ``handler``, which gets the original and the arguments."""
    original = getattr(target, method)
    handler = pass_on_new_arguments(handler, original)

    @wraps(original)
    def intercepted(*args: Any, **kwargs: Any) -> Any:
        return handler(original, *args, **kwargs)

    setattr(target, method, intercepted)


def _parse_minor(version: str) -> tuple[int, int] | None:
    match = re.match(r"(\d+)\.(\d+)", version)
    return (int(match[1]), int(match[2])) if match and not version.startswith(_UNTAGGED) else None


def _exists(name: str) -> bool:
    if not (match := _NAME.fullmatch(name)):
        raise ValueError(f"{name!r} does not have the form module:Class.attribute(parameter)")
    found: object = _import(match["module"])
    if found is None:
        return False
    path = match["path"].split(".") if match["path"] else []
    for depth, attribute in enumerate(path, 1):
        if not hasattr(found, attribute):
            return depth == len(path) and not match["parameters"] and _has_field(found, attribute)
        found = getattr(found, attribute)
    return not match["parameters"] or set(re.findall(r"\w+", match["parameters"])) <= _list_parameters(found)


def _import(name: str) -> ModuleType | None:
    try:
        return importlib.import_module(name)
    except Exception as error:  # noqa: BLE001
        if not (isinstance(error, ModuleNotFoundError) and f"{name}.".startswith(f"{error.name}.")):
            log.warning("%s exists but cannot be imported: %r", name, error)
        return None


def _list_parameters(function: object) -> set[str]:
    try:
        return set(inspect.signature(function).parameters) if callable(function) else set()
    except ValueError:
        return set()


def _has_field(owner: object, name: str) -> bool:
    return isinstance(owner, type) and any(
        name in inspect.get_annotations(base) or name in _list_assignments(inspect.getmodule(base)).get(base.__name__, ())
        for base in owner.__mro__
    )


@cache
def _list_assignments(module: ModuleType | None) -> dict[str, set[str]]:
    """Return the attributes that each class in ``module`` assigns to ``self``, by class name."""
    try:
        tree = ast.parse(inspect.getsource(module) if module else "")
    except (OSError, TypeError):  # The module is built in, or was installed without its source.
        return {}
    assignments: dict[str, set[str]] = {}
    for definition in _walk_statements(tree):
        if isinstance(definition, ast.ClassDef):
            names = assignments.setdefault(definition.name, set())
            for statement in _walk_statements(definition):
                names.update(_list_assigned(statement))
    return assignments


def _walk_statements(root: ast.AST) -> Iterator[ast.AST]:
    """Yield the statements below ``root``. Visiting their expressions too would add seconds to an engine's start."""
    pending = [root]
    while pending:
        node = pending.pop()
        yield node
        for block in ("body", "orelse", "finalbody", "handlers", "cases"):
            pending += getattr(node, block, ())


def _list_assigned(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.Attribute(ast.Name("self"), name):
            yield name
        case ast.AnnAssign(target) | ast.AugAssign(target) | ast.For(target):
            yield from _list_assigned(target)
        case ast.Assign(targets) | ast.Tuple(targets) | ast.List(targets):
            for each in targets:
                yield from _list_assigned(each)
        case _:
            pass
