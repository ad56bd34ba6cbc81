"""HTTP access to an engine's API server."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from typing import Any

import aiohttp

from kvferry.common.open_files import explain_exhaustion
from kvferry.common.protocol.retries import BAD_PREFIX
from kvferry.common.redact import redact
from kvferry.errors import InvalidRequestError, PeerUnavailableError, Where
from kvferry.router.api.auth import EngineKey
from kvferry.router.backends.proxy.http.response import Response
from kvferry.router.backends.proxy.http.session import Session, WebSocket
from kvferry.router.fleet.blame import BadPrefixError, EngineError, PausedError, UnexplainedError
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.payloads.bodies import parse, write
from kvferry.router.payloads.spliced import Outgoing

_DETOKENIZE_SECONDS = 10.0
_MAX_QUOTED_BYTES = 1000
# The older and newer messages of vLLM's EngineDeadError. They must start the message, because other errors quote the request.
_ENGINE_DEAD = re.compile(
    r'(?:^|"message": ?")(?:EngineCore encountered an issue|The server had an error while processing your request)'
)
# vLLM's refusal of a request during a pause, from 0.36 on. Earlier releases queue the request.
_PAUSED = re.compile(r'(?:^|"message": ?")Generation is paused')
_BAD_PREFIX = re.compile(rf'(?:^|"message": ?")(?:500: )?{re.escape(BAD_PREFIX)}')


class EngineCrashedError(Exception):
    """vLLM reported that its engine process has died."""


def quote_response(path: str, status: int, body: bytes) -> str:
    return f"{path} returned HTTP {status}: {body[:_MAX_QUOTED_BYTES].decode(errors='replace')}"


class Client:
    """Sends requests to one server. ``name`` is its URL without credentials, and ``tag`` a short hash of that."""

    def __init__(self, session: Session, url: str, key: EngineKey) -> None:
        self.key = key
        self.name = redact(url)
        self.tag = hashlib.blake2b(self.name.encode(), digest_size=6).hexdigest()
        self._session = session
        self.url = url

    async def open(
        self, path: str, headers: Mapping[str, str], body: Outgoing | None = None, *, allowed: tuple[int, ...] = (501,)
    ) -> Response:
        """Send a GET, or a POST if there is a body, and return the response once its headers have arrived. Close it after use.

        Raises:
            EngineCrashedError: The response says that the engine died.
            OverloadedError: The router is out of descriptors.
            PeerUnavailableError: The connection failed, or the status is another 5xx that is not ``allowed``.
        """
        response = await self._session.request(self.url, path, headers, body)
        if response.status < 500 or response.status in allowed:
            return response
        with response:
            raise self.classify_failure(quote_response(path, response.status, await response.read()))

    def classify_failure(self, why: str, *, is_internal: bool = False) -> EngineCrashedError | PeerUnavailableError:
        """Return the exception for a connection failure or a server error. ``is_internal`` means that its status is 500."""
        if _ENGINE_DEAD.search(why):
            return EngineCrashedError(why)
        if _PAUSED.search(why):
            return PausedError("the engine is paused", where=Where(peer=self.name))
        if _BAD_PREFIX.search(why):
            return BadPrefixError("the cached prefix has NaNs", where=Where(peer=self.name))
        if is_internal:  # Whether the request or the instance is at fault is decided later.
            return EngineError("the engine returned an internal error", where=Where(peer=self.name), why=why)
        return PeerUnavailableError("the instance failed", where=Where(peer=self.name), why=why)

    async def detokenize(self, headers: Mapping[str, str], fields: Mapping[str, Any], tokens: list[int]) -> str:
        """Return the text of ``tokens``. Raises PeerUnavailableError, or InvalidRequestError if the server refuses."""
        try:
            async with running_timeout(_DETOKENIZE_SECONDS):
                status, raw = await self.fetch("/detokenize", headers, write({**fields, "tokens": tokens}))
        except TimeoutError:
            raise PeerUnavailableError("/detokenize timed out", where=Where(peer=self.name)) from None
        try:
            body = parse(raw)
            return str(body["prompt"] if "prompt" in body else body["text"])  # vLLM's and SGLang's names.
        except (ValueError, LookupError, TypeError):
            raise InvalidRequestError(f"/detokenize returned no text (HTTP {status})") from None

    async def open_websocket(self, path: str, headers: Mapping[str, str]) -> WebSocket:
        """Open a WebSocket. Raises WSServerHandshakeError for a 4xx response, and PeerUnavailableError for other failures."""
        try:
            return await self._session.open_websocket(self.url + path, headers)
        except aiohttp.ClientError as error:
            if overloaded := explain_exhaustion(error, "the router"):
                raise overloaded from None
            status = error.status if isinstance(error, aiohttp.WSServerHandshakeError) else 0
            if 400 <= status < 500:
                raise
            kind = UnexplainedError if status == 500 else PeerUnavailableError
            raise kind("the instance failed", where=Where(peer=self.name), why=redact(str(error))) from None

    async def fetch(self, path: str, headers: Mapping[str, str] | None = None, body: Outgoing | None = None) -> tuple[int, bytes]:
        """Return the status and body of one of the router's own requests. Raises PeerUnavailableError.

        ``headers`` defaults to the engines' API key, because a proxy may require it on routes that the engine leaves open.
        """
        status, _, answer = await self.fetch_with_headers(path, headers, body)
        return status, answer

    async def fetch_with_headers(
        self, path: str, headers: Mapping[str, str] | None = None, body: Outgoing | None = None
    ) -> tuple[int, Mapping[str, str], bytes]:
        """Like :meth:`fetch`, but also return the response's headers, by lower-case name."""
        try:
            with await self.open(path, self.key.get_headers() if headers is None else headers, body) as response:
                return response.status, response.headers, await response.read()
        except EngineCrashedError as error:
            raise PeerUnavailableError("the vLLM engine has crashed", where=Where(peer=self.name), why=str(error)) from None
