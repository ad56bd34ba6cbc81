"""One request through a prefill and a decode server."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
import secrets
from collections.abc import AsyncIterator, Mapping
from dataclasses import replace
from typing import Any

import aiohttp
from starlette.datastructures import Headers
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from kvferry.errors import DeadlineExceededError, NoWorkersError, PeerUnavailableError, Stage, Where
from kvferry.logs import shown
from kvferry.redact import redact
from kvferry.router.api.tenants import NAMESPACE_HEADER, Tenant
from kvferry.router.exchange import Exchange
from kvferry.router.fronting.bodies import for_decode, for_prefill, has_several_prompts, params_in, read
from kvferry.router.fronting.engines import Engines
from kvferry.router.fronting.prompts import ElsewhereError, Prompt, Waiting

__all__ = ["Relay", "passed_on"]

log = logging.getLogger(__name__)

# A request that ends the servers it comes to must not end all of them.
_MOST_FAILURES = 3
_PLAIN = re.compile(r"[!-~]{1,128}")  # what of a client's words may stand in a log
# Headers of one connection, or of a body as it lay on it.
_NOT_PASSED_ON = {
    *("connection", "expect", "host", "keep-alive", "proxy-authenticate", "proxy-authorization", "te", "trailer", "upgrade"),
    *("accept-encoding", "content-encoding", "content-length", "transfer-encoding", "date", "server", "x-request-id"),
}


class _RefusedError(Exception):
    """A prefill server says that the request is wrong (4xx), by ``answer``."""

    def __init__(self, answer: Response) -> None:
        super().__init__(answer.status_code)
        self.answer = answer


class Relay(Exchange):
    """``path``: the endpoint's, at the servers as at the router."""

    def __init__(self, engines: Engines, name: str, path: str, scope: Scope, receive: Receive, send: Send) -> None:
        headers = Headers(scope=scope)
        id_ = headers.get("x-request-id", "")
        super().__init__(id_ if _PLAIN.fullmatch(id_) else secrets.token_hex(12), name, engines, scope, receive, send)
        self._engines = engines
        self._path = path
        own = {"x-request-id": self.id, "accept-encoding": "identity"}
        self._headers = {"traceparent": _new_trace(), **passed_on(headers), **own}
        self._where = Where(stage=Stage.ADMISSION)
        self._prefill_failures: list[str] = []
        self._decode_failures: list[str] = []
        self._size = 0  # of the request, in bytes
        self._log: dict[str, object] = {}

    async def _generate(self, raw: bytes) -> str:
        body, self._size = read(raw), len(raw)
        names = Headers(scope=self._scope).getlist(NAMESPACE_HEADER)
        if salt := Tenant.parse(names, body.pop("kv_namespace", None), body.get("cache_salt")).vllm_salt:
            body["cache_salt"] = salt
        model = str(body.get("model"))
        self._log["model"] = model if _PLAIN.fullmatch(model) else None
        try:
            async with asyncio.timeout(self._arrived + self._service.request_timeout - self._clock.now()):
                return await self._relay(body)
        except _RefusedError as refused:
            await self._respond(refused.answer)
            return "refused"
        except TimeoutError as error:
            late = DeadlineExceededError("the request timed out", where=self._where)
            raise late.after(self._clock.now() - self._arrived) from error

    def _ended(self) -> Mapping[str, object]:
        return self._log

    async def _relay(self, body: dict[str, Any]) -> str:
        """A prompt is fetched once, so another decode server needs it computed again; the prefill server has it in its cache, or
        its beginning."""
        failed = self._decode_failures
        most = min(_MOST_FAILURES, len(self._engines.decode.urls))
        prompt = await self._computed(body)
        while True:
            # There always is one: fewer have failed than there are.
            url = self._engines.decode.pick(self._clock.now(), failed, resting_too=True) or failed[0]
            try:
                return await self._decoded(url, body, prompt)
            except ElsewhereError:
                prompt = await self._computed(body, prompt)
            except PeerUnavailableError as error:
                if self._started:
                    raise
                self._note(Stage.DECODE, error)
                failed.append(url)
                if len(failed) == most:
                    hint = "Retry later; /ready shows the health of each instance."
                    raise NoWorkersError(
                        "no decode instance is available", where=error.where, why=error.why, hint=hint
                    ) from error
                prompt = await self._computed(body)

    async def _decoded(self, url: str, body: dict[str, Any], prompt: Prompt | None) -> str:
        """Pass the decode server's answer on. Raises ElsewhereError where ``prompt`` turns out to be somewhere else."""
        asked = for_decode(body, prompt.params if prompt else None)
        try:
            with self._engines.decode.asked(url):
                async with Waiting(prompt) as waiting, self._ask(Stage.DECODE, url, asked) as answer:
                    outcome = await self._pass_on(answer, waiting)
                    if prompt is not None:
                        prompt.is_fetched = waiting.had_prompt and answer.status < 400
                    return outcome
        except ElsewhereError:
            prompt = None  # what has come of it is looked at next
            raise
        except PeerUnavailableError:
            if prompt is not None and not self._started:  # the next one needs it too, and finds it in the prefill server's cache
                await asyncio.wait({prompt.computing})
            raise
        finally:
            if prompt is not None:
                await self._let_go(prompt)

    async def _let_go(self, prompt: Prompt) -> None:
        """Nobody will ask for it any more."""
        if not prompt.computing.done():
            self._where = Where(stage=Stage.PREFILL, peer=redact(prompt.url))
            prompt.computing.cancel()
            await asyncio.wait({prompt.computing})
        if not prompt.is_fetched:
            self._engines.decline(prompt.where() or prompt.params)  # which changes nothing where it was fetched

    async def _computed(self, body: dict[str, Any], begun: Prompt | None = None) -> Prompt | None:
        """Where the prompt's KV is, or will be soon; what has ``begun`` may be elsewhere. None where the decode server has to
        compute it: that is right, only slower, and counted."""
        found = "several_prompts" if has_several_prompts(body) else await self._prefilled(body, begun)
        if not isinstance(found, str):
            return found
        self._log["undivided"] = found
        self._service.metrics.counter("undivided_requests").labels(found).inc()
        return None

    async def _prefilled(self, body: dict[str, Any], begun: Prompt | None) -> Prompt | str:
        """Where the prompt's KV is, or will be, or why it is nowhere. Raises _RefusedError."""
        failed, is_new = self._prefill_failures, begun is None
        while True:
            if begun is None:
                url = self._engines.prefill.pick(self._clock.now(), failed) if len(failed) < _MOST_FAILURES else None
                if url is None:
                    return "no_prefill_server"
                begun = self._begin(url, body)
            try:
                if is_new and begun.params:
                    await asyncio.wait({begun.computing}, timeout=begun.seconds)
                    if not begun.computing.done():
                        return begun
                params = await begun.computing
            except PeerUnavailableError as error:
                self._note(Stage.PREFILL, error)
                failed.append(begun.url)
                begun, is_new = None, True
            except asyncio.CancelledError:
                await self._let_go(begun)
                raise
            else:
                return replace(begun, params=params) if params else "not_kept"

    def _begin(self, url: str, body: dict[str, Any]) -> Prompt:
        """Have the server compute the prompt.

        Where others wait at the server, this one's turn may come late, and a decode server would hold blocks for it all the time.
        One that computes the end of the prompt is asked at once.
        """
        servers, ahead = self._engines.prefill, self._engines.ahead
        is_shared = ahead.is_shared(url, self._size) and self._engines.may_share(self._clock.now(), self._decode_failures)
        early = ahead.early(url, secrets.token_hex(12), may_share=is_shared) if servers.is_idle(url) else None
        raw = for_prefill(body, early)
        servers.began(url)
        computing = asyncio.create_task(self._compute(url, raw))

        def over(computed: asyncio.Task[Any]) -> None:
            servers.ended(url)
            if not computed.cancelled():
                computed.exception()  # nobody asks for it where the client has left

        computing.add_done_callback(over)
        return Prompt(url, computing, early or {}, 0.0 if is_shared else ahead.seconds(url, self._size))

    async def _compute(self, url: str, raw: bytes) -> dict[str, Any]:
        """What the prefill server says of where the prompt is; empty where it keeps none. Raises _RefusedError."""
        begun, ahead = self._clock.now(), self._engines.ahead
        try:
            async with self._ask(Stage.PREFILL, url, raw) as answer:
                text = await answer.read()
        except PeerUnavailableError:
            ahead.failed(url)
            raise
        if answer.status >= 400:
            raise _RefusedError(Response(text, answer.status, passed_on(answer.headers)))
        params = params_in(text) or {}
        ahead.answered(url, params, self._size, self._clock.now() - begun)
        return params

    @contextlib.asynccontextmanager
    async def _ask(self, stage: Stage, url: str, body: bytes) -> AsyncIterator[aiohttp.ClientResponse]:
        self._where = Where(stage=stage, peer=redact(url))
        self._log[stage.value] = redact(url)
        async with self._engines.ask(stage, url, self._path, self._headers, body) as answer:
            yield answer

    def _note(self, stage: Stage, error: PeerUnavailableError) -> None:
        """A server's failure that the client does not see."""
        log.warning("%s: %s", shown(request=self.id), error)
        self._service.metrics.counter("request_retries").labels(stage.value, error.reason.value).inc()

    async def _pass_on(self, answer: aiohttp.ClientResponse, waiting: Waiting) -> str:
        """Whole bodies whole, and streams event by event, so that an error may follow what came before it."""
        headers = passed_on(answer.headers)
        if not answer.headers.get("content-type", "").startswith("text/event-stream"):
            body = await answer.read()
            await waiting.settle()
            await self._respond(Response(body, answer.status, headers))
            return "ok" if answer.status < 400 else "refused"
        rest = b""
        async for part in answer.content.iter_any():
            events, end, rest = (rest + part).rpartition(b"\n\n")
            if end and not self._started:
                await waiting.settle()
                self._service.metrics.histogram("ttft_seconds").observe(self._clock.now() - self._arrived)
                await self._start_stream(headers)
            if end:
                await self._events(events + end)
        if not self._started:
            await waiting.settle()
            await self._start_stream(headers)
        await self._end_stream(rest)
        return "ok"


def _new_trace() -> str:
    """What makes one trace of what the servers record of a request (W3C Trace Context, level 1)."""
    return f"00-{secrets.token_hex(16)}-{secrets.token_hex(8)}-01"


def passed_on(headers: Mapping[str, str]) -> dict[str, str]:
    """Those that mean the same on another connection; in ASCII, as others may be read in several ways.

    What comes several times is passed on as one list, which means the same (RFC 9110, 5.3).
    """
    passed: dict[str, str] = {}
    for name, value in ((name.lower(), value) for name, value in headers.items()):
        if name not in _NOT_PASSED_ON and value.isascii():
            passed[name] = f"{passed[name]}, {value}" if name in passed else value
    return passed
