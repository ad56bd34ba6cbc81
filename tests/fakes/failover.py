"""A proxy that cuts an engine's streams at chosen events, and a way to compare streams that are chunked differently."""

import asyncio
import contextlib
import json
from dataclasses import dataclass, field

import aiohttp
from aiohttp import web

from tests.fakes import https

CRASH = b'data: {"error": {"message": "EngineCore encountered an issue.", "code": 500}}\n\ndata: [DONE]\n\n'


@dataclass
class Cutter:
    """Serves ``target`` under any number of URLs. Each stream takes the number of events to pass from ``cuts``.

    Attributes:
        fault: What follows them: "drop", "end", "crash", "garbage", "hang", "hold" or "leave". A URL that hangs stops
            responding altogether. One that leaves holds the stream, and asks for its requests to be moved.
        release: With the fault "delay", the stream waits for this, and then goes on unharmed.
        num_held: The events that "hold" or "delay" has kept back.
        num_offers: The resumed streams that came with an offer of KV.
        withheld: If set, it receives the prefill responses in place of the caller.
        plans: The cuts of particular requests, by their ``x-test-plan`` header.
        has_plugin: Whether to pass kvferry's headers on. Without them, the engine seems to lack the plug-in.
        trails: Those of the resumed streams.
        spoils_offers: Whether to replace the addresses in offers of KV with a malformed one.
        overrides: Each request for a hand-off on SGLang takes the next of these, whose fields replace its own.
    """

    target: str
    cuts: list = field(default_factory=list)
    fault: str = "drop"
    hung: set = field(default_factory=set)
    withheld: list | None = None
    plans: dict = field(default_factory=dict)
    has_plugin: bool = False
    is_leaving: bool = False
    spoils_offers: bool = False
    overrides: list = field(default_factory=list)
    trails: list = field(default_factory=list)
    num_held: int = 0
    num_offers: int = 0
    release: asyncio.Event = field(default_factory=asyncio.Event)

    @contextlib.asynccontextmanager
    async def listening(self, num_urls):
        application = web.Application()
        application.router.add_route("*", "/{instance}/{path:.*}", self._handle)
        runner = web.AppRunner(application, handler_cancellation=True, access_log=None, shutdown_timeout=0.1)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=https.create_server_context()).start()
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)) as self._session:
            try:
                yield tuple(f"{https.format_url(runner.addresses[0][1])}/{number}" for number in range(num_urls))
            finally:
                await runner.cleanup()

    async def _handle(self, request):
        if request.match_info["instance"] in self.hung:
            await asyncio.Future()
        url = f"{self.target}/{request.match_info['path']}"
        headers = {"content-type": "application/json"}
        headers |= self._select(request.headers)
        if headers.get("x-kvferry-trail", "").startswith("resume "):
            self.trails.append([*map(json.loads, (await request.json())["kvferry_trail"].splitlines())])
            self.num_offers += "addresses" in headers["x-kvferry-trail"]
        data = await request.read()
        if self.overrides and b'"bootstrap_room"' in data:
            data = json.dumps(json.loads(data) | self.overrides.pop(0)).encode()
        async with self._session.request(request.method, url, data=data, headers=headers) as source:
            headers = {"content-type": source.content_type, **self._select(source.headers)}
            headers.pop("x-kvferry-weights", None)  # As just after an update, only the engines can tell that weights differ.
            if self.is_leaving:
                headers["x-kvferry-features"] = f"{headers.get('x-kvferry-features', 'resume')}, leaving"
            if source.content_type != "text/event-stream":
                body = await source.read()
                if self.spoils_offers and b'"addresses"' in body:
                    body = json.dumps(json.loads(body) | {"addresses": ["malformed"]}).encode()
                if self.withheld is not None and b'"remote_request_id"' in body:
                    self.withheld.append(body)
                    await asyncio.Future()
                return web.Response(body=body, status=source.status, headers=headers)
            response = web.StreamResponse(headers=headers)
            cuts = self.plans.get(request.headers.get("x-test-plan"), self.cuts)
            num_left = cuts.pop(0) if cuts else -1
            await response.prepare(request)
            with contextlib.suppress(ConnectionError):
                while event := await source.content.readuntil(b"\n\n"):
                    if not num_left and self.fault == "hold":
                        self.num_held += 1
                        continue
                    if not num_left and self.fault == "delay":
                        self.num_held += 1
                        await self.release.wait()
                    elif not num_left:
                        await self._fail(request, response)
                        break
                    await response.write(event)
                    num_left -= 1
                    for _ in range(8):  # A router on this event loop then reads each event separately.
                        await asyncio.sleep(0)
            return response

    def _select(self, headers):
        prefixes = ("authorization", *("x-kvferry-",) * self.has_plugin)
        return {name: value for name, value in headers.items() if name.lower().startswith(prefixes)}

    async def _fail(self, request, response):
        match self.fault:
            case "drop":
                await response.write(b'data: {"id"')
                request.transport.close()
            case "crash":
                await response.write(CRASH)
            case "garbage":
                request.transport.write(b"not a chunk size\r\n")
                await asyncio.Future()
            case "leave":
                self.is_leaving = True
                await asyncio.Future()
            case "hang":
                self.hung.add(request.match_info["instance"])
                await asyncio.Future()


def merge(events):
    """Return everything in a stream that must not depend on failovers or on how tokens are grouped into events."""
    assert not [event for event in events if "error" in event]
    assert len({(event["id"], event["created"], event["model"], event["object"]) for event in events}) == 1
    merged = {"usage": [event["usage"] for event in events if not event["choices"]]}
    for event in events:
        for choice in event["choices"]:
            fields = {"prompt_token_ids": event.get("prompt_token_ids"), **choice, "index": None}
            fields |= fields.pop("delta", {}) | {f"logprobs.{k}": v for k, v in (fields.pop("logprobs") or {}).items()}
            for name, value in json.loads(json.dumps(fields), parse_float=lambda _: 0.0).items():
                parts = merged.setdefault(name, [])
                parts += value or () if isinstance(value, list | None) or name in ("text", "content") else [value]
    # vLLM 0.35 has a null weight_versions in its last event, which means the same as none.
    return {
        name: "".join(parts) if name in ("text", "content") else parts
        for name, parts in merged.items()
        if parts or name != "weight_versions"
    }
