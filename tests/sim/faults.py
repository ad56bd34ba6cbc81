"""What goes wrong in a simulated cluster: the options by name, and how a seed draws them."""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from random import Random


@dataclass(frozen=True, slots=True)
class Faults:
    """Probabilities are of each message or batch; counts are of events over a whole run."""

    delay: float = 0.0
    """a message takes up to a second"""
    lose: float = 0.0
    """a call's request or an answer vanishes, as on a connection that broke unnoticed"""
    late: float = 0.0
    """a posted write lands up to two seconds later, whatever became of its hand-off"""
    stall: float = 0.0
    """a write stops half way, and goes on seconds later or never"""
    reorder: float = 0.0
    """a write overtakes those before it"""
    duplicate: float = 0.0
    """a write lands once more, up to two seconds later, and is told of once more where it may"""
    corrupt: float = 0.0
    """a byte of a write is another one where it lands, and nobody is told"""
    full: float = 0.0
    """a queue takes some of what is offered, or nothing"""
    cut: float = 0.0
    """a data connection breaks"""
    kills: int = 0
    """processes die, at any of their steps, and start again"""
    sigterms: int = 0
    """a worker is asked to stop, and started again when it has"""
    stops: int = 0
    """processes stand still for a while"""
    drains: int = 0
    """a node is asked to leave, and started again when it has"""
    overslept: int = 0
    """a sidecar is replaced while a router stands still, which then believes what was true before"""
    partitions: int = 0
    """nothing gets from one process to another for a while, in one direction"""
    resets: int = 0
    """the HTTP connections to a worker break"""
    bursts: int = 0
    """more requests arrive at once than the engines or the routers have room for"""
    amnesia: int = 0
    """the directory forgets everything"""
    skew: float = 0.0
    """clocks begin anywhere, and run up to this much fast or slow"""
    misfit: float = 0.0
    """one node of several with its role keeps its cache in another type, and may serve with none of the others"""


NONE = Faults()

_MOST = Faults(
    delay=0.2, lose=0.02, late=0.3, stall=0.3, reorder=0.5, duplicate=0.3, corrupt=0.1, full=0.5, cut=0.05,
    kills=3, sigterms=1, stops=2, drains=2, overslept=2, partitions=2, resets=3, bursts=1, amnesia=1, skew=0.01,
    misfit=0.5,
)  # fmt: skip


def drawn(random: Random) -> Faults:
    """About half of the options, each at any strength: what everything at once hides, a few alone may show."""
    found = {}
    for field in fields(Faults):
        most = getattr(_MOST, field.name)
        strength = random.randint(1, most) if isinstance(most, int) else most * random.choice((0.2, 0.5, 1.0))
        found[field.name] = strength if random.random() < 0.5 else type(most)(0)
    return Faults(**found)


def without(faults: Faults, name: str) -> Faults:
    return replace(faults, **{name: type(getattr(faults, name))(0)})


def parse(text: str) -> Faults:
    """Of "delay=0.2 kills=1", as a scenario says it. Raises ValueError for an option that there is not."""
    found = {}
    for word in text.split():
        name, _, value = word.partition("=")
        if name not in {field.name for field in fields(Faults)}:
            raise ValueError(f"there is no fault {name!r}")
        found[name] = type(getattr(NONE, name))(float(value))
    return replace(NONE, **found)
