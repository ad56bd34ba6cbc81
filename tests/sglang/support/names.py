"""Finds the adapter's uses of SGLang's names, and makes a server run as if a release had renamed some. It needs no engine."""

import ast
from collections import defaultdict
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

from kvferry.workers import sglang
from kvferry.workers.features.declarations import list_needs
from kvferry.workers.sglang.checks.places import Place
from kvferry.workers.sglang.features import ADAPTER
from tests.support.engine_names.losses import Case, rename_name
from tests.support.engine_names.uses import Sources, Use

PACKAGE = Path(sglang.__file__).parent
CORE = "core"
# The places that a decode server of a plain model passes. Its prefill partner passes no others.
_PLAIN_PLACES = (
    *(Place.REGISTRATION, Place.ANY_USE, Place.BACKEND, Place.TOKENIZER),
    *(Place.HTTP_SERVER, Place.RESPONSES, Place.LOADED_MODEL, Place.SCHEDULER, Place.DECODE),
)
# Tensors and futures have these attributes too, and the search cannot tell their uses apart. Only the check misses them.
_AMBIGUOUS = ("device", "layout", "result")


def read_sources():
    return Sources("sglang", sorted(PACKAGE.rglob("*.py")))


def list_uses(sources):
    """Return all uses, including the subscriptions and the options that are read by name, which only this adapter has."""
    uses = sources.list_uses()
    for path, tree in sources.trees.items():
        for node in ast.walk(tree):
            match node:
                case ast.Call(ast.Name("subscribe" | "_intercept_function"), [_, ast.Constant(name) as text, *_]):
                    uses.append(Use(path, text, name, is_patch=True))
                case ast.Call(ast.Attribute(_, "config_value" | "_read"), [ast.Constant(name) as text]):
                    uses.append(Use(path, text, name))
    return uses


def _list_declared():
    for part in ADAPTER.core:
        yield from (Case(need, CORE, part.place) for need in list_needs([part]))
    for feature in ADAPTER.features:
        for part in feature.parts:
            yield from (Case(need, feature.name, part.place) for need in (*feature.needs, *list_needs([part])))


def group_identifiers():
    """Return all declared identifiers, by the sorted names of the features that need them in a plain pair, or ``(CORE,)``."""
    owners = defaultdict(set)
    for case in _list_declared():
        is_needed = case.place in _PLAIN_PLACES and not case.need.is_optional
        for identifier in case.identifiers:
            owners[identifier].update([str(case.feature)] * is_needed)
    groups = defaultdict(list)
    for identifier, features in owners.items():
        groups[(CORE,) if CORE in features else tuple(sorted(features))].append(identifier)
    return groups


def rename(identifiers):
    """Return a context in which SGLang seems to have renamed ``identifiers`` in all of its classes."""
    sources = read_sources()
    for path in sources.trees:
        parts = path.relative_to(PACKAGE).with_suffix("").parts
        import_module(".".join([sglang.__name__, *parts]).removesuffix(".__init__"))
    names = set()
    for case in _list_declared():
        if case.identifiers.intersection(identifiers):
            names.update(case.names)
    uses = [use for use in list_uses(sources) if use.name not in _AMBIGUOUS]
    return rename_name(SimpleNamespace(identifiers=identifiers, names=names), sources, uses)
