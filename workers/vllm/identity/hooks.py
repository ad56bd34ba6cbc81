"""Observes calls on vLLM objects for which the connector API has no notification."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import wraps
from typing import Any

from kvferry.errors import ConfigError

__all__ = ["find_caller", "intercept"]


def intercept(target: object, method: str, handler: Callable[..., Any]) -> None:
    """Route calls of ``method`` on this one object through ``handler``, which gets the original method and the arguments."""
    original = getattr(target, method)

    @wraps(original)
    def intercepted(*args: Any, **kwargs: Any) -> Any:
        return handler(original, *args, **kwargs)

    setattr(target, method, intercepted)


def find_caller(kind: type | str) -> Any:
    """Return the innermost object of the class, or class name, ``kind`` that has a method on the call stack.

    vLLM gives a connector no reference to its worker or model, but the worker is what calls the connector.

    Raises:
        ConfigError: No such object is on the stack.
    """
    frame, name = inspect.currentframe(), kind if isinstance(kind, str) else kind.__name__
    while frame is not None:
        caller = frame.f_locals.get("self")
        if any(base.__name__ == name for base in type(caller).__mro__):
            return caller
        frame = frame.f_back
    raise ConfigError(
        "the connector cannot follow this engine's weights",
        why=f"it was not initialized by a {name}",
        hint="Derive --worker-cls from one of vLLM's worker classes.",
    )
