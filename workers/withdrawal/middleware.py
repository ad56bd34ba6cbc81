"""Passes routers' withdrawals to an engine's schedulers, and adds their state to the responses of health checks."""

from __future__ import annotations

import asyncio
import hmac
import math
from collections.abc import Awaitable, Callable

import msgspec

from kvferry.common.protocol.withdrawals import (
    PATH,
    SIGNATURE_HEADER,
    STATUS_HEADER,
    KvStatus,
    Order,
    Reply,
    merge_withdrawals,
    sign_order,
)
from kvferry.workers.audit.orders import read_key
from kvferry.workers.resume.asgi import App, Message, Receive, Send, add_header, get_header, read_body, respond

# A scheduler responds only between steps. After this time, a health check reports its previous state instead.
_WAIT_SECONDS = 0.05
_MIN_READ_INTERVAL_SECONDS = 0.5


class WithdrawalMiddleware:
    """``call_schedulers`` returns ``WithdrawalState.exchange`` of every data-parallel rank, or nothing if one has failed."""

    def __init__(self, app: App, call_schedulers: Callable[[str], Awaitable[list[str]]]) -> None:
        self._app = app
        self._call_schedulers = call_schedulers
        self._status = KvStatus()
        self._reading: asyncio.Task[Reply | None] | None = None
        self._read_at = -math.inf

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        path = scope["path"] if scope["type"] == "http" else ""
        # A mere suffix would also match paths outside /v1, for which vLLM requires no API key.
        if path.removeprefix(scope.get("root_path", "")) == PATH:
            await self._serve_order(scope, receive, send)
        elif path.endswith(("/health", "/ready")):
            await self._app(scope, receive, self._add_status(send))
        else:
            await self._app(scope, receive, send)

    def _add_status(self, send: Send) -> Send:
        now = asyncio.get_running_loop().time
        if self._reading is None or (self._reading.done() and now() - self._read_at >= _MIN_READ_INTERVAL_SECONDS):
            self._read_at = now()
            self._reading = asyncio.create_task(self._exchange(Order()))
        reading = self._reading
        deadline = self._read_at + _WAIT_SECONDS

        async def send_with_status(message: Message) -> None:
            if not reading.done() and now() < deadline:
                await asyncio.wait([reading], timeout=deadline - now())
            await add_header(send, STATUS_HEADER, msgspec.json.encode(self._status).decode())(message)

        return send_with_status

    async def _serve_order(self, scope: Message, receive: Receive, send: Send) -> None:
        body, _ = await read_body(receive)
        try:
            order = msgspec.json.decode(body, type=Order)
        except (msgspec.DecodeError, ValueError, RecursionError):
            await respond(send, 400, b'{"error": "the body is not a list of withdrawals"}')
            return
        if order.withdrawals and not is_signed(scope, body):
            await respond(send, 403, b'{"error": "the body is not signed with this engine\'s KVFERRY_AUDIT_KEY"}')
        elif reply := await self._exchange(order):
            await respond(send, 200, msgspec.json.encode(reply))
        else:
            await respond(send, 503, b'{"error": "a scheduler has not responded"}')

    async def _exchange(self, order: Order) -> Reply | None:
        encoded = await self._call_schedulers(msgspec.json.encode(order).decode())
        if not encoded:
            return None
        reply = _combine_ranks([msgspec.json.decode(each, type=Reply) for each in encoded])
        self._status = reply.status
        return reply


def is_signed(scope: Message, body: bytes) -> bool:
    """Return whether a router has signed a request with this engine's audit key, if the engine has one."""
    key = read_key()
    signature = get_header(scope, SIGNATURE_HEADER.encode())
    return not key or hmac.compare_digest(signature.encode(), sign_order(body, key).encode())


def _combine_ranks(replies: list[Reply]) -> Reply:
    """If the ranks differ, as after scaling up, the digest matches no router's, which then repeats its order."""
    withdrawals = []
    for reply in replies:
        withdrawals += reply.withdrawals
    status = KvStatus(
        start_id=sum(each.status.start_id for each in replies),
        num_nan_steps=sum(each.status.num_nan_steps for each in replies),
        digest="+".join(sorted({each.status.digest for each in replies})),
    )
    return Reply(status, merge_withdrawals(withdrawals))
