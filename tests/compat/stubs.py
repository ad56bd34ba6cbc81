"""Placeholder modules that let kvferry be imported without its engines and without the start-up time of torch."""

import sys
from importlib.machinery import ModuleSpec

PACKAGES = {"ray", "sglang", "torch", "transformers", "verl", "vllm", "zmq"}


def _make_placeholder(name):
    if name.startswith("_"):
        raise AttributeError(name)
    return _PlaceholderType(name, (_Placeholder,), {})


class _PlaceholderType(type):
    def __getattr__(cls, name):
        if cls.__module__ != __name__:  # A kvferry subclass must not appear to have every attribute.
            raise AttributeError(name)
        return _make_placeholder(name)


class _Placeholder(metaclass=_PlaceholderType):
    """Works as a base class, a constant and a decorator factory."""

    def __init__(self, *args, **kwargs):
        pass

    def __call__(self, function):
        return function


class _Finder:
    def find_spec(self, name, path, target=None):
        return ModuleSpec(name, self, is_package=True) if name.partition(".")[0] in PACKAGES else None

    def create_module(self, spec):
        return None

    def exec_module(self, module):
        module.__getattr__ = _make_placeholder


def install():
    """Replace the packages for the rest of this process."""
    sys.meta_path.insert(0, _Finder())
