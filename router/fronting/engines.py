"""The servers behind the router, and what is asked of them."""

from __future__ import annotations

import asyncio
import contextlib
import io
import logging
from collections.abc import AsyncIterator, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

import aiohttp

from kvferry.errors import KvferryError, PeerUnavailableError, Stage, Where
from kvferry.proto.codec import api, rpc
from kvferry.redact import redact
from kvferry.router.exchange import Service
from kvferry.router.fronting.ahead import Ahead
from kvferry.router.fronting.bodies import keepers
from kvferry.router.fronting.servers import Servers
from kvferry.types import RequestId

__all__ = ["Engines"]

log = logging.getLogger(__name__)

_SHOWN_BYTES = 300
_DECLINE_SECONDS = 2.0
_LARGE_BYTES = 1 << 20  # aiohttp warns where more is given in one piece


@dataclass(frozen=True, slots=True, kw_only=True)
class Engines(Service):
    """The servers, and the connections to them. ``share_prompts``: whether idle decode servers compute the ends of long prompts;
    ``declining``: what is being said to engines beside them."""

    http: aiohttp.ClientSession
    prefill: Servers
    decode: Servers
    share_prompts: bool
    ahead: Ahead = field(default_factory=Ahead)
    declining: set[asyncio.Task[None]] = field(default_factory=set)

    @contextlib.asynccontextmanager
    async def ask(
        self, stage: Stage, url: str, path: str, headers: Mapping[str, str], body: bytes | None = None
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """What the server at ``url`` answers, as it comes; leaving early ends the request there too.

        Raises PeerUnavailableError where it breaks off, or says that it cannot answer (5xx).
        """
        servers = self.prefill if stage is Stage.PREFILL else self.decode
        what, where = f"the {stage.value} instance failed", Where(stage=stage, peer=redact(url))
        method = "GET" if body is None else "POST"
        data = io.BytesIO(body) if body is not None and len(body) > _LARGE_BYTES else body
        try:
            async with self.http.request(method, url + path, data=data, headers=headers, allow_redirects=False) as response:
                if response.status >= 500:
                    text = (await response.read())[:_SHOWN_BYTES].decode(errors="replace")
                    servers.failed(url, self.clock.now())
                    raise PeerUnavailableError(what, where=where, why=f"it returned HTTP {response.status}: {text}")
                yield response
        except aiohttp.ClientError as error:
            servers.failed(url, self.clock.now())
            raise PeerUnavailableError(what, where=where, why=redact(str(error)) or type(error).__name__) from error
        servers.answered(url)

    def may_share(self, now: float, tried: Collection[str]) -> bool:
        """Whether a decode server that was not yet ``tried`` may compute the end of the next long prompt."""
        return self.share_prompts and self.decode.has_idle(now, tried)

    def decline(self, params: Mapping[str, Any]) -> None:
        """Tell who keeps a prompt that nobody will ask for it; it would keep the blocks for a minute. Returns at once."""
        name, addresses = keepers(params)
        for address in addresses:
            task = asyncio.create_task(_decline(name, address))
            self.declining.add(task)
            task.add_done_callback(self.declining.discard)


async def _decline(name: RequestId, address: str) -> None:
    channel = rpc.connect(address)
    try:
        await rpc.call(channel, api.DECLINE, name, _DECLINE_SECONDS, f"engine at {address}")
    except KvferryError as error:
        log.debug("could not release unused KV blocks: %s", error)
    finally:
        await channel.close()
