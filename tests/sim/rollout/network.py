"""HTTP between routers and API servers. A router gets its own kind of response, and a server gets an ASGI call."""

from __future__ import annotations

import json
from urllib.parse import parse_qsl

from kvferry.common.protocol.wanted_weights import PATH as WANTED_PATH
from kvferry.errors import PeerUnavailableError, Where
from kvferry.router.backends.proxy.http.response import Response
from tests.sim.rollout import checks
from tests.sim.rollout.history import Attempt

_LATENCIES = (0.001, 0.001, 0.003, 0.02, 0.08)


class Session:
    """Stands in for a router's HTTP session."""

    def __init__(self, world):
        self._world = world

    async def request(self, url, path, headers, body):
        instance = self._world.by_url.get(url)
        if instance is None or instance.is_dead:
            raise PeerUnavailableError("the instance failed", where=Where(peer=url), why="cannot connect: connection refused")
        connection = Connection(self._world, instance, path, headers, body)
        try:
            await connection.start()
            await connection.response.read_head()
        except BaseException:
            connection.response.close()
            raise
        return connection.response

    def forget(self, url):
        """No connection is pooled."""


class Connection:
    """One request, to any of an instance's API servers. Responses fit into the sockets' buffers, so a server never waits.

    Attributes:
        history: That of the client's request, if this is its prefill or one of its attempts.
    """

    def __init__(self, world, instance, path, headers, body):
        self._world = world
        self._instance = instance
        self._raw = body
        self._drops_headers = instance.settings.drops_headers
        self._latency = world.rng.choice(_LATENCIES) if body else 0
        self._task = None
        self._cut = None
        self._num_events = 0
        self._has_error = False
        self.path, _, query = path.partition("?")
        self.query = dict(parse_qsl(query))
        self.headers = self._filter(headers)
        self.body = json.loads(body) if body else {}
        self.response = Response(instance.url, self)
        self.history = world.histories.get(self.body.get("metadata", {}).get("name"))
        self.attempt = None

    async def start(self):
        instance = self._instance
        instance.connections[self] = None
        may_wait = instance.is_frozen or (instance.control and (instance.is_stalled or instance.control.is_busy))
        if not (self._raw or may_wait):  # Most requests are health checks, which are much cheaper without a task.
            await self._serve()
            return
        self._log(f"gets {self.headers.get('x-kvferry-trail', self.path).split()[0]}")
        if self.history and instance.decodes and not self.body.get("kv_transfer_params", {}).get("do_remote_decode"):
            self._add_attempt()
        elif not self.history and (history := self._world.histories.get(self.headers.get("x-request-id"))) and history.attempts:
            self._transmit(self._world.operators.disturb_recovery, "query", history, None)
        self._transmit(self._accept)

    def abort(self):
        """Close the router's end."""
        self._log("is closed by the router")
        self._close("the router closed the connection")

    def reset(self):
        """Break the connection, after what is already on its way."""
        self.note_fault()
        self._transmit(self._close, "the server disconnected")

    def note_fault(self):
        affected = [self.attempt] if self.attempt else []
        # Without streaming, only the prefill's response shows a router that a new request no longer needs that instance.
        if self.history and not (self.attempt or self.history.request.streams or "kvferry_trail" in self.body):
            affected = [each for each in self.history.attempts if each.is_open and not each.is_resumed]
        for attempt in affected:
            attempt.failed_at = min(attempt.failed_at, self._world.now())

    def set_reading(self, *, is_reading):
        """The router's buffer is never full."""

    def offer_soon(self):
        """The native relay needs sockets. ``make sim-streams`` covers it."""

    def _add_attempt(self):
        request = self.history.request
        attempts = self.history.attempts
        has_output = request.streams and bool(self.history.list_owners())
        self.attempt = Attempt(self._instance, self._world.now(), has_output or "kvferry_trail" in self.body)
        if len(attempts) < len(request.cuts):
            self._cut = request.cuts[len(attempts)]
        checks.check_optional_move(self._world, self)
        attempts.append(self.attempt)
        if self._instance.is_stalled:
            self.note_fault()
        if self.attempt.is_resumed:
            self._transmit(self._world.operators.disturb_recovery, "attempt", self.history, self._instance)

    def _filter(self, headers):
        if not self._drops_headers:
            return headers
        return {name: value for name, value in headers.items() if not name.startswith("x-kvferry-")}

    def _transmit(self, arrive, *arguments):
        if self._latency:
            self._world.loop.call_later(self._latency, arrive, *arguments, context=self._world.context)
        else:
            arrive(*arguments)

    def _accept(self):
        if not self._instance.is_dead:
            self._task = self._instance.process.start(self._serve())

    async def _serve(self):
        headers = [(name.encode(), value.encode()) for name, value in self.headers.items()]
        scope = {"type": "http", "path": self.path, "headers": headers, "connection": self}
        await self._world.rng.choice(self._instance.servers).app(scope, self._receive, self._send)

    async def _receive(self):
        return {"type": "http.request", "body": self._raw or b""}

    async def _send(self, message):
        job = self.attempt and self.attempt.job
        self._transmit(self._deliver, message, job.reported_weights if job else "")

    def _deliver(self, message, weights_name):
        response = self.response
        if response.has_ended:
            return
        if message["type"] == "http.response.start":
            response.status = message["status"]
            response.headers.update(self._filter({name.decode(): value.decode() for name, value in message["headers"]}))
            response.wake()
            return
        part = message.get("body", b"")
        if self._cut == 0:
            self._cut_off()
            return
        if part:
            self._pass_on(part, weights_name)
        if not message.get("more_body"):
            if self._raw:
                is_answer = (self.history or self.path == WANTED_PATH) and response.status == 200  # It is long or random.
                self._log(f"ends with HTTP {response.status} {'' if is_answer else part[:200].decode()}")
            self._task = None
            self._close("")
        elif self._cut == self._num_events or (self._cut == "finish" and b'"finish_reason":"' in part):
            self._cut_off()

    def _pass_on(self, part, weights_name):
        self._num_events += 1
        if self.attempt and part.startswith(b"data: "):
            has_ignored_trail = "kvferry_trail" in self.body and "x-kvferry-trail" not in self.response.headers
            if part.startswith(b'data: {"error"'):
                self._log(part[:200].decode().strip())
                self._has_error = True
            elif not (self._has_error or has_ignored_trail):
                self.attempt.weights_name = weights_name
                self._world.note_takeover(self.history, self.attempt)
        shortcut = self.response.shortcut
        if not (shortcut and shortcut.forward(b"%x\r\n%b\r\n" % (len(part), part))):
            self.response.add_part(part)

    def _cut_off(self):
        """Break the connection. A proxy may hide that by ending the response cleanly."""
        self._log(f"is cut after {self._num_events} events")
        self.note_fault()
        self._instance.note_trouble()
        self._close(self._world.rng.choice(("", "the connection was reset")))

    def _close(self, failure):
        if self.response.has_ended:
            return
        self.response.end(failure)
        del self._instance.connections[self]
        if self.attempt:
            self.attempt.closed_at = self._world.now()
        self._transmit(self._cancel)

    def _cancel(self):
        if self._task:
            self._task.cancel()

    def _log(self, text):
        self._world.log(
            f"{self._instance.name} {self.history.name if self.history else self.headers.get('x-request-id', '-')} {text}"
        )
