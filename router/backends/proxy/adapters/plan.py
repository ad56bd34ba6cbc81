"""Decides which model an adapter belongs to, what an instance still has to do, and what the operator is told. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct

from kvferry.errors import InvalidRequestError, PeerUnavailableError, UnknownModelError

_MAX_NAMED = 16
_MAX_QUOTED_BYTES = 300


class Order(Struct, frozen=True):
    """An operator's latest successful call for an adapter. Routers of other releases read it, so only add optional fields.

    Attributes:
        version: The time of the call, in Unix microseconds.
        body: The request for the engines.
        path: The adapter's path as the engines list it.
    """

    name: str
    model: str
    version: int
    is_loaded: bool
    body: bytes
    path: str = ""

    def is_met(self, listed_paths: Mapping[str, str]) -> bool:
        """Return whether an instance that lists these adapters is as ordered."""
        return listed_paths.get(self.name) == (self.path if self.is_loaded else None)


class Result(NamedTuple):
    """An instance's response. If there was none, ``status`` is 0 and ``body`` says why."""

    instance: str
    status: int
    body: bytes
    content_type: str = ""

    def describe(self) -> str:
        text = self.body[:_MAX_QUOTED_BYTES].decode(errors="replace")
        return f"{self.instance} returned HTTP {self.status}: {text}" if self.status else f"{self.instance}: {text}"


class FailedRepair(NamedTuple):
    """An order that the instance with the label ``instance`` has refused or not responded to, and still does not meet."""

    order: Order
    instance: str
    why: str


def choose_model(requested: object, bases: Mapping[str, str], owners: Collection[str], *, is_load: bool) -> str:
    """Return the base model of an adapter. Raises InvalidRequestError or UnknownModelError.

    Args:
        requested: The call's ``model`` field.
        bases: The fleet's base models, by each of their names. It is not empty.
        owners: The base models that already use the adapter's name.
    """
    models = sorted(set(bases.values()))
    hint = f'Set "model" in the body to one of: {", ".join(models[:_MAX_NAMED])}.'
    if requested is None:
        candidates = sorted(owners) or (models if is_load else models[:1])  # Any engine can say that an adapter is unknown.
        if len(candidates) > 1:
            why = "the fleet serves several, and an adapter may load on a model that it was not trained for"
            raise InvalidRequestError("model: must name the adapter's base model", why=why, hint=hint, field="model")
        return candidates[0]
    if not isinstance(requested, str) or requested not in bases:
        raise UnknownModelError("model: is not a base model of the fleet", hint=hint, field="model")
    model = bases[requested]
    if is_load and (others := sorted(set(owners) - {model})):
        what = f"lora_name: is in use with the model {others[0]!r}"
        why = "a request selects an adapter by its name alone"
        raise InvalidRequestError(what, why=why, hint="Choose another name.", field="lora_name")
    return model


def choose_response(order: Order, done: Sequence[Result], failed: Sequence[Result]) -> Result:
    """Return the engine's response that stands for all. Raises PeerUnavailableError, which names the failures, if none does.

    ``done`` includes the refusals of instances that were already as ordered.
    """
    if not failed:
        return min(done, key=lambda each: each.status)
    if not done and (refusals := [each for each in failed if each.status]):
        return refusals[0]
    causes = [each.describe() for each in failed[:_MAX_NAMED]]
    if len(failed) > _MAX_NAMED:
        causes.append(f"and {len(failed) - _MAX_NAMED} more")
    verb = "loaded" if order.is_loaded else "unloaded"
    raise PeerUnavailableError(
        f"the adapter {order.name!r} is {verb} on {len(done)} of {len(done) + len(failed)} instances",
        why="; ".join(causes),
        hint="Remove the cause, and repeat the call.",
    )
