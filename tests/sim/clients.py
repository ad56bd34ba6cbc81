"""The clients of a simulated cluster. They use a router's HTTP API, and compare its responses with the oracle's."""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass, field
from functools import cached_property

from kvferry.errors import PeerUnavailableError, Reason
from kvferry.router.backends.proxy.http.session import Session
from tests.sim.cluster_loop import Program
from tests.sim.data_net import Violation
from tests.sim.loop import Life, Process
from tests.sim.model import MODEL, answer
from tests.sim.nodes import FINGERPRINTS

_LATE_SECONDS = 1.0
_NEVER_EXPECTED = (Reason.INTERNAL.value, Reason.INVALID_REQUEST.value, Reason.CONTEXT_LENGTH.value, Reason.PROTOCOL.value)


@dataclass(eq=False)
class Request:
    """A request, and what its client has received. ``summary`` is the ``kvferry`` field of the response."""

    name: str
    prompt: str
    max_tokens: int
    tenant: str = ""
    streams: bool = True
    is_chat: bool = False
    text: str = ""
    finish_reasons: list[str] = field(default_factory=list)
    errors: list[dict] = field(default_factory=list)
    summary: dict = field(default_factory=dict)
    leaves_in_transfer: bool = False
    is_cut: bool = False
    router: Process | None = None
    deadline: float = 0.0
    task: asyncio.Task[None] | None = None

    @cached_property
    def answers(self):
        """The text and finish reason of each model that a cluster can have. Either is right."""
        return [answer(each, self.prompt, self.max_tokens) for each in FINGERPRINTS]

    def build_call(self):
        body = {"model": MODEL, "max_tokens": self.max_tokens, "stream": self.streams}
        if self.tenant:
            body["kv_namespace"] = self.tenant
        if self.streams:
            body["stream_options"] = {"include_usage": True}
        if self.is_chat:
            return "/v1/chat/completions", body | {"messages": [{"role": "user", "content": self.prompt}]}
        return "/v1/completions", body | {"prompt": self.prompt}

    def take(self, event):
        """Add an event of the stream, or the whole response."""
        if "error" in event:
            self.errors.append(event["error"])
        self.summary = event.get("kvferry", self.summary)
        for choice in event.get("choices", ()):
            message = choice.get("delta") or choice.get("message") or {}
            self.text += choice.get("text") or message.get("content", "")
            if choice["finish_reason"]:
                self.finish_reasons.append(choice["finish_reason"])


class Clients:
    """``requests`` has all, by name. ``num_answered`` have their whole answer, and ``num_failed`` a typed error."""

    def __init__(self, world):
        self.requests = {}
        self.num_answered = 0
        self.num_failed = 0
        self._world = world
        self._process = Program("client", world.loop)
        self._session = Session()

    def send(self, request, router):
        self.requests[request.name] = request
        request.router = router.process
        request.deadline = self._world.loop.time() + router.config.request_timeout * (1 + 2 * self._world.plan.faults.skew)
        request.task = self._process.start(self._call(request, router.url))

    def leave(self, request):
        """Close the connection of a request."""
        if request.task.cancel():
            self._world.log(f"the client of {request.name} leaves")

    async def judge(self, request, *, must_succeed=False):
        """Wait for the end of a request, and check it."""
        await self._wait(request)
        name = request.name
        answers = request.answers
        if not any(text.startswith(request.text) for text, _ in answers):
            Violation(f"{name} got wrong tokens: {request.text!r} instead of {answers}")
        if not request.task.done() or request.task.cancelled():
            return
        request.task.result()
        if request.is_cut:
            if must_succeed or request.router.life is not Life.DEAD:
                Violation(f"{name} lost its connection to a router that runs")
        elif request.errors:
            self.num_failed += 1
            self._check_failure(request, must_succeed=must_succeed)
        else:
            self.num_answered += 1
            if not any((request.text, request.finish_reasons) == (text, [reason]) for text, reason in answers):
                Violation(f"{name} ended without an error after {request.text!r} {request.finish_reasons} of {answers}")
            self._check_hit(request)
            self._check_path(request)

    async def _wait(self, request):
        """A request ends by its deadline (I4). A frozen router may read it, and start that time, only when it wakes up."""
        seconds = request.deadline - self._world.loop.time()
        while not request.task.done():
            deadline = max(request.deadline, request.router.woken_at + seconds)
            if request.router.life is not Life.STOPPED and self._world.loop.time() > deadline + _LATE_SECONDS:
                Violation(f"{request.name} had no end {_LATE_SECONDS:g} s after its deadline")
                return
            await asyncio.wait([request.task], timeout=0.25)

    async def _call(self, request, url):
        path, body = request.build_call()
        headers = {"content-type": "application/json", "x-request-id": request.name}
        try:
            with await self._session.request(url, path, headers, json.dumps(body).encode()) as response:
                if response.headers["content-type"].startswith("text/event-stream"):
                    await self._read_events(request, response)
                else:
                    request.take(json.loads(await response.read()))
        except PeerUnavailableError:
            request.is_cut = True
        outcome = "its connection is lost" if request.is_cut else request.errors[0]["code"] if request.errors else "whole"
        hit = f", {num_cached} were cached" if (num_cached := request.summary.get("cached_tokens")) else ""
        self._world.log(f"{request.name} has {len(request.text)} of {request.max_tokens} tokens{hit}: {outcome}")

    async def _read_events(self, request, response):
        buffer = b""
        while part := await response.read_part():
            had_text = bool(request.text)
            *events, buffer = (buffer + part).split(b"\n\n")
            for event in events:
                if event.startswith(b"data: {"):
                    request.take(json.loads(event.removeprefix(b"data: ")))
            if request.text and not had_text:
                self._world.log(f"{request.name} has its first token")
                self._world.note_first_token(request)

    def _check_failure(self, request, *, must_succeed):
        error, *others = request.errors
        self._world.log(f"error: {error['message']}")
        if others:
            Violation(f"{request.name} ended twice: {request.errors}")
        # A router cannot tell a request that has crashed two workers from one that happened to be there when they were killed.
        is_suspected = self._world.plan.faults.kills and "may have crashed" in error["message"]
        if must_succeed or (error["code"] in _NEVER_EXPECTED and not is_suspected):
            Violation(f"{request.name} failed: {error}")
        if "stage=" not in error["message"]:
            Violation(f"{request.name} is not told where it failed: {error}")

    def _check_hit(self, request):
        """A hit has been computed for the same tenant (I8). A later attempt can find the blocks of an earlier one."""
        if self._world.num_computations[request.name] > 1:
            return
        longest = 0
        for other in self.requests.values():
            if other is not request and other.tenant == request.tenant:
                for text, _ in other.answers:
                    longest = max(longest, _count_common(request.prompt, other.prompt + text))
        if (num_cached := request.summary["cached_tokens"] or 0) > longest:
            Violation(f"{request.name} found {num_cached} tokens of another namespace stored")

    def _check_path(self, request):
        """The response names the path that the KV has taken (I7)."""
        reported = request.summary["path"]
        taken = self._world.handoff_paths.get(request.name)
        if reported and reported != taken and request.summary["attempts"] == 1:
            Violation(f"{request.name} reports the path {reported} instead of {taken}")


def _count_common(one, other):
    """Return the length of the prefix that two texts share."""
    return next((place for place, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), min(len(one), len(other)))
