"""A request's stay on one vLLM or SGLang instance, and whether that instance has survived it."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import Protocol

from kvferry.router.request.crashes import Point


class Engine(Protocol):
    progressed_after: float

    @property
    def is_leaving(self) -> bool: ...

    def was_down_after(self, moment: float) -> bool: ...

    def request_step(self) -> None: ...

    async def check_alive(self, seconds: float) -> bool | None: ...


class Fate(Enum):
    ALIVE = auto()
    SILENT = auto()
    """It does not respond. After a crash, SGLang's API server stands still for up to a minute before it exits."""
    DEAD = auto()


@dataclass(slots=True)
class Visit:
    """One call to the instance ``name``.

    Attributes:
        point: Where the request started there or, once the call has failed, how far it got.
        seconds: How long the failed call took.
        has_error_response: The instance has reported the failure itself, as opposed to dropping the connection.
        had_rivals: The instance had other requests when the call started.
        last_chosen: That of the instance's record when the call started. It changes with each later request there.
    """

    name: str
    engine: Engine
    started_at: float
    point: Point
    seconds: float = 0.0
    has_error_response: bool = False
    fate: Fate = Fate.ALIVE
    had_rivals: bool = False
    last_chosen: int = 0

    async def examine(self, seconds: float) -> None:
        """Update the fate of a failed call's instance, which may die some time after the failure."""
        if self.fate is Fate.DEAD:
            return
        if self.engine.is_leaving:
            self.fate = Fate.ALIVE
            return
        is_alive = False if self.engine.was_down_after(self.started_at) else await self.engine.check_alive(seconds)
        if is_alive is False:
            self.fate = Fate.DEAD
        elif is_alive or self.has_error_response:
            self.fate = Fate.ALIVE
        else:
            self.fate = Fate.SILENT
