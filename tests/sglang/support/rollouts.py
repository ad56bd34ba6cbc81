"""Replaces real instances under two routers, and resumes trails on them without a router."""

import asyncio
import contextlib
import json
import secrets
from concurrent.futures import ThreadPoolExecutor, wait

from kvferry.config import Engine
from tests.fakes import cluster
from tests.fakes.agent_streams import Sdks, count, number_ids, summarize
from tests.fakes.cluster import eventually
from tests.fakes.failover import Cutter
from tests.sglang.support.checks import count_held, open_room
from tests.sglang.support.servers import http


class _Proxy(Cutter):
    """A cutter that can also break its open streams at a chosen moment, as the death of its instance would."""

    def __init__(self, instance):
        super().__init__(instance.wait().url, has_plugin=True)
        self._transports = []

    def disconnect(self):
        for transport in self._transports:
            transport.abort()

    async def _handle(self, request):
        if request.method == "POST":
            self._transports.append(request.transport)
        return await super()._handle(request)


class Rollout(contextlib.AsyncExitStack):
    """Two ``routers`` that use the ``old`` pair of a prefill and a decode instance, until :meth:`switch` offers the ``new``.

    Each instance is behind one of ``cutters``, which takes it out of service by reporting that it is leaving.
    """

    def __init__(self, old, new):
        super().__init__()
        self.old = old
        self.new = new
        self.cutters = {each: _Proxy(each) for each in (*old, *new)}
        self.routers = []
        self._urls = {}
        self._clients = []

    async def __aenter__(self):
        for instance, cutter in self.cutters.items():
            [self._urls[instance]] = await self.enter_async_context(cutter.listening(1))
        prefill, decode = ({self._urls[each] for each in role} for role in zip(self.old, self.new, strict=True))
        options = {"prefill": tuple(prefill), "decode": tuple(decode), "engine": Engine.SGLANG, "stall_timeout": 300}
        for _ in range(2):
            router = await self.enter_async_context(cluster.serving([], **options))
            self.routers.append(router)
            self._clients.append(await self.enter_async_context(contextlib.aclosing(Sdks(router.url))))
        await self.use(*self.old)
        return self

    async def use(self, *instances):
        """Make all other instances leave, and wait until both routers know."""

        def is_known(router):
            records = router.router.cluster.registry.records
            return all(records[url].is_ready == (each in instances) for each, url in self._urls.items())

        for instance, cutter in self.cutters.items():
            cutter.is_leaving = instance not in instances
        await eventually(lambda: all(map(is_known, self.routers)), "the routers know which instances leave", 90)

    async def switch(self):
        await self.use(*self.new)

    async def read(self, case, *, stream=True, router=0, events=None):
        """Return a response in a form that does not depend on its IDs or on the size of its events."""
        client = self._clients[router]
        if stream:
            return summarize(case[0], await client.read(*case, events=events))
        response = await client.send(*case, stream=False)
        return number_ids(response.to_dict(warnings=False), {})

    async def start(self, case, *, stream=True, events=None):
        """Return the task that reads a response, once the old instance is producing it. Slow that down first."""
        await eventually(lambda: not count_held(self.old[1]), "the instance is empty", 60)
        events = [] if events is None else events
        reading = asyncio.create_task(self.read(case, stream=stream, events=events))
        self.callback(reading.cancel)
        await eventually(lambda: len(events) > 3 if stream else count_held(self.old[1]), "the response has started", 90)
        return reading

    async def count(self, outcome):
        return await count_outcome(self.routers, outcome)


async def count_outcome(routers, outcome):
    return sum([await count(router, outcome) for router in routers])


async def wait_for_outcome(routers, outcome, number):
    async with asyncio.timeout(90):
        while await count_outcome(routers, outcome) < number:  # noqa: ASYNC110
            await asyncio.sleep(0.1)


@contextlib.contextmanager
def slowed(instance, seconds):
    instance.post("/slow_down", forward_sleep_time=seconds).raise_for_status()
    try:
        yield
    finally:
        instance.post("/slow_down", forward_sleep_time=None).raise_for_status()


@contextlib.contextmanager
def paused(instance):
    instance.post("/pause_generation", mode="in_place").raise_for_status()
    try:
        yield
    finally:
        instance.post("/continue_generation").raise_for_status()


def send_trail(prefill, decode, case, records=(), **fields):
    """Send a stream to a pair as a router would, to continue ``records`` if there are any.

    Return the new records, or the name of the difference for which the decode instance refuses it.
    """
    path, body = case
    body = body | fields | open_room(prefill) | {"stream_options": None}
    if records:
        body["kvferry_trail"] = "\n".join(map(json.dumps, records))

    def send(instance, action, **options):
        return http.post(
            instance.url + path, json=body | options, headers={"x-kvferry-trail": f"{action} {secrets.token_hex(8)}"}
        )

    with ThreadPoolExecutor(1) as pool:
        prefilling = pool.submit(send, prefill, "prefill" if records else "none")
        response = send(decode, "resume" if records else "record", stream=True)
        while wait([prefilling], timeout=0.5).not_done:  # After a refusal, it waits for a receiver.
            prefill.post("/abort_request", abort_all=True).raise_for_status()
    if response.status_code == 409:
        return response.json()["error"]["kvferry_difference"]
    assert response.status_code == 200, response.text
    events = [json.loads(line.removeprefix("data: ")) for line in response.text.splitlines() if line.startswith("data: {")]
    if "error" in events[-1]:
        return events[-1]["error"]["kvferry_withheld"].get("difference") or response.text
    return [event["kvferry_trail"] for event in events]


def list_tokens(records):
    outputs = [output for record in records if len(record) > 3 for output in record[3]]
    return [token for output in outputs for token in output[0]]
