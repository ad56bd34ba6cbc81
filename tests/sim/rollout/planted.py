"""Bugs that the simulation must find. Each one replaces a piece of the product."""

from __future__ import annotations

import pkgutil
from unittest import mock

from tests.sim.store.planted import Planted

PLANTED = {}


def plant(name):
    """Return a context in which the product has this bug."""
    target, replacement, _ = PLANTED[name]
    owner_name, _, attribute = f"kvferry.{target}".rpartition(".")
    owner = pkgutil.resolve_name(owner_name)
    original = getattr(owner, attribute)
    return mock.patch.object(owner, attribute, lambda *arguments, **named: replacement(original, *arguments, **named))


def _replaces(target, symptom):
    def register(replacement):
        PLANTED[replacement.__name__] = Planted(target, replacement, symptom)
        return replacement

    return register


@_replaces("workers.resume.computation.find_model_difference", "wrong tokens")
def weights_are_not_compared(original, earlier, weights, adapter):
    return original(earlier, earlier.weights, adapter)
