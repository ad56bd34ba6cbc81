"""The HTTP client of the benchmarks. It only timestamps a response while that arrives, and leaves parsing for later."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import aiohttp
from pydantic_core import from_json, to_json

from kvferry.errors import PeerUnavailableError

_MAX_QUOTED = 500


@dataclass(frozen=True, slots=True)
class Response:
    """A response from ``server``. Each chunk has its arrival time in seconds since ``started``, a monotonic time."""

    server: str
    status: int
    started: float
    chunks: list[tuple[float, bytes]]

    @property
    def text(self) -> str:
        return b"".join(chunk for _, chunk in self.chunks).decode(errors="replace")

    def parse_events(self) -> Iterator[tuple[float, Any]]:
        """Yield each JSON event of a stream, with the time at which it was complete."""
        rest = b""
        for seconds, chunk in self.chunks:
            *lines, rest = (rest + chunk).split(b"\n")
            yield from ((seconds, from_json(line[6:])) for line in lines if line.startswith(b"data: {"))

    def require(self, is_complete: bool, hint: str = "") -> None:
        """Raise PeerUnavailableError, with the end of the response, unless it has succeeded and ``is_complete``."""
        if self.status != 200 or not is_complete:
            why = f"HTTP {self.status}: {self.text[-_MAX_QUOTED:]}"
            raise PeerUnavailableError(f"{self.server} failed a request", why=why, hint=hint)


async def send_request(
    session: aiohttp.ClientSession, url: str, body: object, server: str, headers: Mapping[str, str] | None = None
) -> Response:
    """Post ``body`` as JSON and read the whole response. Raises PeerUnavailableError if the connection fails or times out."""
    data = to_json(body)
    started = time.monotonic()
    try:
        async with session.post(url, data=data, headers={"content-type": "application/json", **(headers or {})}) as response:
            chunks = [(time.monotonic() - started, chunk) async for chunk in response.content.iter_any()]
    except (aiohttp.ClientError, TimeoutError) as error:
        raise PeerUnavailableError(f"{server} failed a request", why=repr(error)) from error
    return Response(server, response.status, started, chunks)
