"""Lets released callers pass a router's whole ``Cluster``, or a sidecar's pool, to code that now takes only some attributes."""

import functools
import inspect
from collections.abc import Callable
from inspect import Parameter
from types import FunctionType, ModuleType
from typing import Any


def accept_whole(module: ModuleType, name: str, parameter: str, position: int) -> None:
    """Make a class or function of ``module`` also accept ``parameter``, by keyword or at ``position``.

    Each of its required keyword-only parameters is then the attribute of that name.
    """
    target = getattr(module, name)
    if isinstance(target, FunctionType):
        setattr(module, name, _wrap(target, parameter, position))
    else:
        target.__init__ = _wrap(target.__init__, parameter, position + 1)


def _wrap(function: Callable[..., object], parameter: str, position: int) -> Callable[..., object]:
    parameters = inspect.signature(function).parameters.values()
    required = {each.name for each in parameters if each.kind is Parameter.KEYWORD_ONLY and each.default is Parameter.empty}
    released = [each.replace(default=None) if each.name in required else each for each in parameters]
    released.insert(position, Parameter(parameter, Parameter.POSITIONAL_OR_KEYWORD))
    signature = inspect.Signature(released)

    @functools.wraps(function)
    def call(*args: object, **kwargs: object) -> object:
        if kwargs.keys() >= required:
            return function(*args, **kwargs)
        arguments = signature.bind(*args, **kwargs).arguments
        whole = arguments.pop(parameter)
        for name in required - arguments.keys():
            arguments[name] = _get_part(whole, name)
        if "self" in arguments:
            setattr(arguments["self"], parameter, whole)
        return function(**arguments)

    vars(call)["__signature__"] = signature
    return call


def _get_part(whole: Any, name: str) -> object:
    """Return a part of the whole, or of a caller's stand-in, which has only the released attributes that the caller needs."""
    if name == "get_directory_error":
        return lambda: whole.directory_error
    # A stand-in for a pool has the members of ``PoolState`` itself.
    return getattr(whole, name, whole if name == "state" else None)
