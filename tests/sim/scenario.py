"""Golden scenarios: what is done to a small cluster, and what was said and done then, in a text that people can read.

A file has a sentence on what it shows, an empty line, its steps, a line of dashes, and the story. Steps::

    nodes prefill decode decode     the nodes, numbered; the first step
    paths tcp                       how KV travels; shm where it is not said
    timeout 5                       the router's --request-timeout; 30 where it is not said
    ask r1 prompt=12 answer=4       a request, whose prompt is the beginning of every longer one
    when TEXT: STEP                 do STEP when a line of the trace has TEXT, once
    kill NODE.sidecar               or NODE.worker, router-0, directory; ``start`` starts it again
    stop NODE.sidecar               and ``wake`` lets it go on
    leave r1                        its client closes the connection
    wait 2.5                        seconds; every request is waited for at the end anyway
"""

from __future__ import annotations

import asyncio
import re
from contextvars import Context
from dataclasses import dataclass
from pathlib import Path as FilePath
from types import SimpleNamespace

from kvferry.config import PathPolicy, RouterConfig
from kvferry.types import Role
from tests.sim.clients import Request
from tests.sim.faults import NONE
from tests.sim.model import CONTEXT
from tests.sim.nodes import Place
from tests.sim.world import Plan, World, run

_DASHES = "-" * 8
_BEGIN = "the steps begin"
_END = "the steps are done"
_PROMPT = "abcde" * (CONTEXT // 5)
# The wording of the product's messages is not part of a story.
_UNTOLD = re.compile(r"\b(WARNING|error): ")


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
    settings = {verb: rest for verb, *rest in map(str.split, scenario.steps)}
    paths = PathPolicy.parse(*settings.get("paths", ["shm"]))
    places = [Place(f"{role}-{number}", Role(role), paths) for number, role in enumerate(settings["nodes"])]
    router = RouterConfig(request_timeout=float(*settings.get("timeout", [30])))
    result = run(Plan(1, NONE, tuple(places), 0, (router,)), lambda plan: _Scripted(plan, scenario.steps))
    lines = [line.split(maxsplit=1)[1] for line in result.trace]
    told = [line for line in lines[lines.index(_BEGIN) + 1 : lines.index(_END)] if not _UNTOLD.search(line)]
    return (*dict.fromkeys(told), *(f"VIOLATED: {what}" for what in result.violations))


class _Scripted(World):
    """Does what the steps say."""

    def __init__(self, plan: Plan, steps: tuple[str, ...]) -> None:
        super().__init__(plan)
        self._steps = steps
        self._triggers: list[tuple[str, str]] = []

    def note(self, line: str) -> None:
        super().note(line)
        for trigger in [trigger for trigger in self._triggers if trigger[0] in line]:
            self._triggers.remove(trigger)
            self.loop.call_soon(self._do, trigger[1], context=Context())  # in the world, and not in who wrote the line

    async def serve(self) -> None:
        # All messages take equally long, so that an unrelated new one does not reorder a story.
        self.machine.net._chance = SimpleNamespace(random=lambda: 0.5)
        self.log(_BEGIN)
        for step in self._steps:
            if step.startswith("wait "):
                await asyncio.sleep(float(step.split()[1]))
            elif step.startswith("when "):
                text, _, then = step.removeprefix("when ").rpartition(": ")
                self._triggers.append((text, then))
            else:
                self._do(step)
        for request in self.clients.requests.values():
            await self.clients.judge(request)
        assert not self._triggers, f"these never happened: {self._triggers}"
        self.calm_since = self.loop.time()
        self.log(_END)

    def _do(self, step: str) -> None:
        verb, name, *options = step.split()
        match verb:
            case "nodes" | "paths" | "timeout":
                return
            case "ask":
                values = dict(option.split("=") for option in options)
                request = Request(name, _PROMPT[: int(values["prompt"])], int(values["answer"]))
                self.clients.send(request, self.routers[0])
            case "leave":
                self.clients.leave(self.clients.requests[name])
            case "kill" | "stop" | "wake" | "start":
                self._act(verb, name)
            case _:
                raise ValueError(f"there is no step {step!r}")

    def _act(self, verb: str, name: str) -> None:
        service = self.services[name]
        said = {"kill": "is killed", "stop": "freezes", "wake": "wakes up", "start": "starts"}[verb]
        self.log(f"{name} {said}")
        match verb:
            case "kill":
                service.process.kill()
            case "stop":
                self.freeze(service.process)
            case "wake":
                service.process.go_on()
            case _:
                service.start()
