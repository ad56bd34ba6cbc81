"""The wanted weights of a model, and what follows from them for each instance. Pure."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from enum import StrEnum
from typing import Annotated, NamedTuple

from msgspec import Meta, Struct, field
from msgspec.structs import replace

from kvferry.common.values import format_count
from kvferry.types import Role

_MAX_UNSEEN_EDITS = 10_000  # As a stamp, this is 10 ms.
_MAX_KNOWN = 64

RECOVERY = (
    "Load usable weights with `kvferry weights VERSION --checkpoint DIR`, or run `kvferry weights --clear` and restart what "
    "stays paused."
)
"""How to return an instance to service if a failed update has left it without weights that the routers can restore."""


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
        is_done: All instances that could be reached have been updated and resumed. Routers then pause none, and resume only those
            in ``held``.
        held: The tags of the instances that routers are about to pause, or may have left paused.
        routers: The router that has the lease, and the one that gets it next.
        num_edits: Rises with each change to the order's progress or lease.
        fallback: What is in force again if no instance can load these weights.
        known: The digests of the checkpoints that the fleet has had, latest last. An instance that starts from another one is a
            new deployment, which the routers must not undo.
    """

    model: str
    version: str
    stamp: Annotated[int, Meta(ge=0, lt=1 << 52)]
    checkpoint: str = ""
    handle: str = ""
    digest: str = field(default="", name="files_digest")
    in_flight: InFlight = InFlight.WAIT
    is_rolling: bool = False
    tolerated: tuple[str, ...] = ()
    is_done: bool = False
    held: frozenset[str] = frozenset()
    routers: tuple[str, ...] = ()
    num_edits: Annotated[int, Meta(ge=0, lt=1 << 48)] = 0
    fallback: WeightOrder | None = None
    known: tuple[str, ...] = ()

    @property
    def revision(self) -> int:
        """Of two orders for a model, the one with the higher revision is in force."""
        return self.stamp + self.num_edits

    @property
    def next_stamp(self) -> int:
        """The lowest stamp that replaces this order, whatever edits other routers have made meanwhile."""
        return self.revision + _MAX_UNSEEN_EDITS

    @property
    def is_replayable(self) -> bool:
        return bool(self.checkpoint or self.handle)

    @property
    def source(self) -> str:
        """What tells these weights from others of the same name, or "" if the trainer loads them itself."""
        return self.digest or self.checkpoint or self.handle

    def allows(self, loaded: str) -> bool:
        """Return whether an instance may serve with the weights ``loaded``, which is empty if they are unknown."""
        return self.version in ("", loaded) or (not self.is_done and loaded in self.tolerated)


class Standing(NamedTuple):
    """An instance that responds. ``has_failed`` and ``is_held`` refer to the current order."""

    name: str
    role: Role
    loaded: str
    is_paused: bool
    has_failed: bool
    is_held: bool = False


def choose_batch(order: WeightOrder, instances: Sequence[Standing]) -> list[str]:
    """Return the instances to update next, all at once."""
    if not order.is_replayable:
        return []
    lacking = [each for each in instances if each.loaded != order.version]
    if order.is_done:  # An instance that the routers have not paused is in its trainer's hands until it is resumed.
        return [each.name for each in lacking if each.is_held or not each.is_paused]
    if not order.is_rolling:
        return [each.name for each in lacking]
    # Weights that break one instance would break all, so a failure stops the roll. Then come those that serve nothing anyway.
    failed = [each for each in lacking if each.has_failed]
    idle = [each for each in lacking if each.is_paused or not order.allows(each.loaded)]
    updated = [each for each in instances if each.loaded == order.version]
    return [each.name for each in (failed or idle or _alternate_roles(lacking, updated))[:1]]


def choose_fallback(model: str, previous: WeightOrder | None, loaded: Collection[str]) -> WeightOrder:
    """Return what to go back to if the order after ``previous`` fails everywhere. The instances have the weights ``loaded``."""
    if previous is None:
        return WeightOrder(model, "", 0)
    if previous.fallback and previous.version not in loaded:  # Its own weights may be just as unusable.
        return previous.fallback
    tolerated = () if previous.is_done else previous.tolerated
    return replace(previous, tolerated=tolerated, is_done=False, held=frozenset(), routers=(), num_edits=0, fallback=None)


def extend_known(previous: WeightOrder | None, digests: Collection[str]) -> tuple[str, ...]:
    """Return the ``known`` of the order after ``previous``."""
    latest = sorted(set(digests) - {""})
    earlier = [each for each in previous.known if each not in latest] if previous else []
    return (*earlier, *latest)[-_MAX_KNOWN:]


def describe_progress(version: str, num_updated: int, num_instances: int) -> str:
    verb = "has" if 1 in (num_updated, num_instances) else "have"
    return f"{num_updated} of {format_count(num_instances, 'instance')} {verb} {version}"


def explain_lack(order: WeightOrder, loaded: str, failure: str, *, is_paused: bool) -> str:
    """Say why an instance gets no requests, and what it needs."""
    has = f"has the weights {loaded!r}" if loaded else "has unknown weights"
    if failure:
        remedy = "If those weights are gone, update to others or run `kvferry weights --clear`."
        need = f"{remedy} The routers retry its update, which has failed: {failure}"
    elif not order.is_replayable:
        need = "Send it that update, or run `kvferry weights` with a new version and --checkpoint so that the routers can."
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
