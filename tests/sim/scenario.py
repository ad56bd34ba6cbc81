"""Golden scenarios: what is done to a small cluster, and what was said and done then, in a text that people can read.

A file has a sentence on what it shows, an empty line, its steps, a line of dashes, and the story. Steps::

    nodes prefill decode decode     the nodes, numbered; the first step
    paths tcp                       how pages travel; shm where it is not said
    ask r1 prompt=12 answer=4       a request, the beginning of every longer one; within=SECONDS where it has not 30
    when TEXT: STEP                 do STEP when a line of the trace has TEXT, once
    kill NODE/daemon                or NODE/worker, router-0, directory; ``start`` starts it again
    stop NODE/daemon                and ``wake`` lets it go on
    leave r1                        its client closes the connection
    wait 2.5                        seconds; every request is waited for at the end anyway
"""

from __future__ import annotations

import asyncio
import re
from contextvars import Context
from dataclasses import dataclass
from pathlib import Path as FilePath

from kvferry.config import PathPolicy
from kvferry.layout import Layout
from kvferry.types import Role
from tests.sim.faults import NONE
from tests.sim.model import layout
from tests.sim.nodes import Place
from tests.sim.world import FINGERPRINTS, Asked, Plan, World, run

_DASHES = "-" * 8
_POOL_BLOCKS = 24
# What a reader wants to see: calls about requests, grants, answers, and what was done to processes.
_TOLD = re.compile(r"\br\d|killed|starts|stands still|goes on")
_UNTOLD = re.compile(r"^(Seal|Extend)")


@dataclass(frozen=True, slots=True)
class Scenario:
    about: str
    steps: tuple[str, ...]
    story: tuple[str, ...]

    @staticmethod
    def read(path: FilePath) -> Scenario:
        head, _, story = path.read_text().partition(f"{_DASHES}\n")
        about, _, steps = head.partition("\n\n")
        return Scenario(about, tuple(steps.splitlines()), tuple(story.splitlines()))

    def write(self, path: FilePath) -> None:
        steps = "\n".join(self.steps)
        story = "\n".join(self.story)
        path.write_text(f"{self.about}\n\n{steps}\n{_DASHES}\n{story}\n")


def story_of(scenario: Scenario) -> tuple[str, ...]:
    """What happens in ``scenario`` now, with what it violates."""
    words = [step.split() for step in scenario.steps]
    nodes = next(step[1:] for step in words if step[0] == "nodes")
    paths = PathPolicy.parse(next((step[1] for step in words if step[0] == "paths"), "shm"))
    places = []
    for number, name in enumerate(nodes):
        places.append(Place(f"{name}-{number}", Role(name), _sized(), FINGERPRINTS[0], "here", paths))
    result = run(Plan(1, NONE, tuple(places), 0), lambda plan: _Scripted(plan, scenario.steps))
    lines = [line.split(maxsplit=1)[1] for line in result.trace]
    begin = lines.index(_BEGIN)
    end = lines.index(_END)
    told = [line for line in lines[begin:end] if _TOLD.search(line) and not _UNTOLD.search(line.rpartition(": ")[2])]
    return (*told, *(f"VIOLATED: {what}" for what in result.violations))


_BEGIN = "the steps begin"
_END = "the steps are done"


def _sized() -> Layout:
    shape = layout(4)
    return shape.sized(_POOL_BLOCKS * shape.block_bytes)


class _Scripted(World):
    """Does what the steps say."""

    def __init__(self, plan: Plan, steps: tuple[str, ...]) -> None:
        super().__init__(plan)
        self._steps = steps
        self._triggers: list[tuple[str, str]] = []
        self._requests: dict[str, Asked] = {}

    def log(self, line: str) -> None:
        super().log(line)
        for trigger in [trigger for trigger in self._triggers if trigger[0] in line]:
            self._triggers.remove(trigger)
            self.loop.call_soon(self._do, trigger[1], context=Context())  # in the world, and not in who wrote the line

    async def serve(self) -> None:
        self.log(_BEGIN)
        for step in self._steps:
            if step.startswith("wait "):
                await asyncio.sleep(float(step.split()[1]))
            elif step.startswith("when "):
                text, _, then = step.removeprefix("when ").partition(": ")
                self._triggers.append((text, then))
            else:
                self._do(step)
        for asked in self._requests.values():
            await self.answered_or_late(asked)
            self.judge(asked, must_succeed=False)
        self.log(_END)

    def _do(self, step: str) -> None:
        verb, name, *options = step.split()
        match verb:
            case "nodes" | "paths":
                return
            case "ask":
                values = dict(option.split("=") for option in options)
                prompt = tuple(range(1, 1 + int(values["prompt"])))
                self._requests[name] = self.ask(name, "router-0", prompt, int(values["answer"]), float(values.get("within", 30)))
            case "leave":
                self.log(f"the client of {name} leaves")
                self.leave(self._requests[name])
            case "kill" | "stop" | "wake" | "start":
                self._act(verb, name)
            case _:
                raise ValueError(f"there is no step {step!r}")

    def _act(self, verb: str, name: str) -> None:
        process, start = self.program(name)
        said = {"kill": "killed", "stop": "stands still", "wake": "goes on", "start": "starts"}[verb]
        self.log(f"{name} {said}")
        match verb:
            case "kill":
                process.kill()
            case "stop":
                process.stop()
                self.control.stopped(process)
            case "wake":
                process.go_on()
            case _:
                start()
