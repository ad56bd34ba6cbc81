"""The wanted weights of a model, and what follows from them for each instance. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum
from typing import Annotated, NamedTuple

from msgspec import Meta, Struct

from kvferry.types import Role


class InFlight(StrEnum):
    """What an update does to running requests. The values are those of the admin API and of vLLM's ``/pause``."""

    WAIT = "wait"
    KEEP = "keep"
    ABORT = "abort"


class WeightOrder(Struct, frozen=True):
    """An operator's latest call for a model. Routers of other releases read it, so only add optional fields.

    Attributes:
        version: The name of the wanted weights. If it is empty, any weights may serve.
        stamp: The time of the call, in Unix microseconds.
        checkpoint: Where instances load the weights from, unless they fetch those that a trainer has published as ``handle``.
            Without either, the trainer updates the instances itself.
        digest: The content of ``checkpoint`` at the time of the call, if the instances could compute it.
        tolerated: The versions that serve until the update is done. Only a rolling update has any.
        is_done: All instances that could be reached have been updated and resumed. Routers then neither pause nor resume any.
    """

    model: str
    version: str
    stamp: Annotated[int, Meta(ge=0, lt=1 << 52)]
    checkpoint: str = ""
    handle: str = ""
    digest: str = ""
    in_flight: InFlight = InFlight.WAIT
    is_rolling: bool = False
    tolerated: tuple[str, ...] = ()
    is_done: bool = False

    @property
    def revision(self) -> int:
        """Of two orders for a model, the one with the higher revision is in force."""
        return 2 * self.stamp + self.is_done

    @property
    def is_replayable(self) -> bool:
        return bool(self.checkpoint or self.handle)

    def allows(self, loaded: str) -> bool:
        """Return whether an instance may serve with the weights ``loaded``, which is empty if they are unknown."""
        return self.version in ("", loaded) or (not self.is_done and loaded in self.tolerated)


class Standing(NamedTuple):
    """An instance that responds. ``has_failed`` says whether the current order has failed there."""

    name: str
    role: Role
    loaded: str
    is_paused: bool
    has_failed: bool


def choose_batch(order: WeightOrder, instances: Sequence[Standing]) -> list[str]:
    """Return the instances to update next, all at once."""
    if not order.is_replayable:
        return []
    lacking = [each for each in instances if each.loaded != order.version]
    if order.is_done:  # A paused instance is in its trainer's hands.
        return [each.name for each in lacking if not each.is_paused]
    if not order.is_rolling:
        return [each.name for each in lacking]
    # Weights that break one instance would break all, so a failure stops the roll. Then come those that serve nothing anyway.
    failed = [each for each in lacking if each.has_failed]
    idle = [each for each in lacking if each.is_paused or not order.allows(each.loaded)]
    updated = [each for each in instances if each.loaded == order.version]
    return [each.name for each in (failed or idle or _alternate_roles(lacking, updated))[:1]]


def explain_lack(order: WeightOrder, loaded: str, failure: str, *, is_paused: bool) -> str:
    """Say why an instance gets no requests, and what it needs."""
    has = f"has the weights {loaded!r}" if loaded else "has unknown weights"
    if failure:
        need = f"The routers retry its update, which has failed: {failure}"
    elif not order.is_replayable:
        need = "Send it that update, or run `kvferry weights` with --checkpoint so that the routers can."
    elif is_paused and order.is_done:
        need = "The routers update it once it is resumed."
    else:
        need = "The routers are updating it."
    return f"it {has}, but {order.version!r} is wanted. {need}"


def _alternate_roles(lacking: Sequence[Standing], updated: Sequence[Standing]) -> list[Standing]:
    """Order instances so that both versions have prefill and decode instances for as long as possible."""
    prefills = [each for each in lacking if each.role is Role.PREFILL]
    others = [each for each in lacking if each.role is not Role.PREFILL]
    num_updated_prefills = sum(each.role is Role.PREFILL for each in updated)
    num_updated_others = len(updated) - num_updated_prefills
    prefills_lag = num_updated_prefills * len(others) < num_updated_others * len(prefills)
    return [*prefills, *others] if prefills_lag else [*others, *prefills]
