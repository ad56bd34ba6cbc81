"""Lets released callers pass the router's whole ``Cluster`` to code that now takes only some of its attributes."""

import functools
import inspect
from collections.abc import Callable
from inspect import Parameter
from types import FunctionType, ModuleType
from typing import Any


def accept_cluster(module: ModuleType, name: str, position: int) -> None:
    """Make a class or function of ``module`` also accept ``cluster``, by keyword or at ``position``."""
    target = getattr(module, name)
    if isinstance(target, FunctionType):
        setattr(module, name, _wrap(target, position))
    else:
        target.__init__ = _wrap(target.__init__, position + 1)


def _wrap(function: Callable[..., object], position: int) -> Callable[..., object]:
    parameters = inspect.signature(function).parameters.values()
    required = {each.name for each in parameters if each.kind is Parameter.KEYWORD_ONLY and each.default is Parameter.empty}
    released = [each.replace(default=None) if each.name in required else each for each in parameters]
    released.insert(position, Parameter("cluster", Parameter.POSITIONAL_OR_KEYWORD))
    signature = inspect.Signature(released)

    @functools.wraps(function)
    def call(*args: object, **kwargs: object) -> object:
        if kwargs.keys() >= required:
            return function(*args, **kwargs)
        arguments = signature.bind(*args, **kwargs).arguments
        cluster = arguments.pop("cluster")
        for name in required - arguments.keys():
            arguments[name] = _get_part(cluster, name)
        if "self" in arguments:
            arguments["self"].cluster = cluster
        return function(**arguments)

    vars(call)["__signature__"] = signature
    return call


def _get_part(cluster: Any, name: str) -> object:
    """Return a part of a cluster, or of a caller's stand-in, which has only the released attributes that the caller needs."""
    if name == "get_directory_error":
        return lambda: cluster.directory_error
    return getattr(cluster, name, None)
