"""Lets released callers construct a class from the fields that have since moved into its parts."""

import functools
import inspect
from collections.abc import Sequence
from inspect import Parameter
from typing import Any


def accept_fields(cls: Any, names: Sequence[str]) -> None:
    """Make a constructor without parameters accept ``names``, and assign them through their aliases.

    Private fields only keep their positions.
    """
    construct = cls.__init__
    parameters = [Parameter(name, Parameter.POSITIONAL_OR_KEYWORD, default=None) for name in ("self", *names)]
    signature = inspect.Signature(parameters)

    @functools.wraps(construct)
    def call(self: object, *args: object, **kwargs: object) -> None:
        construct(self)
        for name, value in signature.bind(self, *args, **kwargs).arguments.items():
            if name != "self" and not name.startswith("_"):
                setattr(self, name, value)

    vars(call)["__signature__"] = signature
    cls.__init__ = call
