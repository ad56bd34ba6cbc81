"""Describes exported Python names and compares two descriptions.

A description maps each public member of an object to a string: the parameter list of a function, the value of an enum member,
or "" for an attribute. The key "()" holds the parameters for calling the object itself.
"""

import ast
import enum
import functools
import importlib
import inspect
import re
import sys
from operator import attrgetter
from pathlib import Path
from unittest import mock


def describe_name(name):
    """Describe ``module`` or ``module:Name``, or return the reason why it cannot be imported."""
    module, _, attribute = name.partition(":")
    try:
        return describe(attrgetter(attribute or "__name__")(importlib.import_module(module)))
    except (ImportError, AttributeError) as error:
        return str(error)


def describe(value):
    if not inspect.isclass(value):
        return {"()": signature} if (signature := format_signature(value)) else {}
    members = {}
    for base in reversed(value.__mro__):
        if base.__module__.startswith("kvferry"):
            members |= dict.fromkeys(
                [*inspect.get_annotations(base), *_find_attributes(base.__module__).get(base.__name__, ())], ""
            )
            members |= {name: format_signature(getattr(value, name, None)) for name in vars(base)}
    if issubclass(value, enum.Enum):
        members |= {name: f"= {member.value!r}" for name, member in value.__members__.items()}
    elif hasattr(value, "__struct_fields__"):  # msgspec's constructors are native code.
        # They evaluate their annotations, which may name types that only a type checker imports.
        with mock.patch("msgspec._utils._get_type_hints", return_value={}):
            members["()"] = _format_parameters(value)
    elif not getattr(value, "_is_protocol", False) and (constructor := members.get("__init__") or members.get("__new__")):
        members["()"] = constructor
    protocols = ("__call__", "__len__", "__iter__", "__contains__", "__getitem__", "__enter__", "__aenter__")
    return {name: text for name, text in members.items() if not name.startswith("_") or name in protocols}


def format_signature(value):
    """Return for example "async (a, b=, *, c)", where = marks a default, or "" if the value is not a Python function."""
    if inspect.isclass(value) or not (inspect.isfunction(inspect.unwrap(value)) or inspect.ismethod(value)):
        return ""
    return _format_parameters(value)


def _format_parameters(value):
    parameters = [
        each.replace(annotation=each.empty, default=each.empty if each.default is each.empty else None)
        for each in inspect.signature(value).parameters.values()
        if each.name not in ("self", "_cls")
    ]
    return "async " * inspect.iscoroutinefunction(value) + str(inspect.Signature(parameters)).replace("=None", "=")


def is_compatible(old, new):
    """Return whether every use of a member described as ``old`` also works with ``new``."""
    if old == new or not (old.endswith(")") and new.endswith(")")) or old.startswith("="):
        return old == new
    (old_positional, old_all) = _parse(old)
    (new_positional, new_all) = _parse(new)
    return (
        old.startswith("async") == new.startswith("async")
        and new_positional[: len(old_positional)] == old_positional
        and old_all.keys() <= new_all.keys()
        and all(old_all.get(name) for name, required in new_all.items() if required)
    )


def _parse(signature):
    """Return the positional parameter names, and for every parameter whether it is required."""
    text = signature.partition("(")[2].removesuffix(")").replace(",", "")
    text = re.sub(r"( _\w+=)+$", "", text)  # private dataclass fields
    required = {word.rstrip("="): word[0] != "*" and word[-1] != "=" for word in text.split() if word != "*"}
    return text.partition("*")[0].replace("=", "").split(), required


@functools.cache
def _find_attributes(module):
    """Map each class of a module to the attributes that its methods assign on ``self``."""
    return {
        node.name: [
            each.attr
            for each in ast.walk(node)
            if isinstance(each, ast.Attribute) and isinstance(each.ctx, ast.Store) and getattr(each.value, "id", "") == "self"
        ]
        for node in ast.parse(Path(sys.modules[module].__file__).read_text()).body
        if isinstance(node, ast.ClassDef)
    }
