"""Remembers the adapters that routers have loaded on this instance, for a router that restarts without a shared directory."""

from __future__ import annotations

import json
from contextlib import suppress

import msgspec

from kvferry.common.protocol.adapters import LOAD_PATH, MAX_ADAPTERS, RECEIPTS_QUERY, UNLOAD_PATH, VERSION_HEADER, Receipt
from kvferry.workers.resume.asgi import App, Message, Receive, Send, get_header, read_body, respond

_VERSION_HEADER = VERSION_HEADER.encode()
_RECEIPTS_QUERY = RECEIPTS_QUERY.encode()


class ReceiptMiddleware:
    """Serves :mod:`kvferry.common.protocol.adapters`. It acts only on requests that the engine has answered with status 200."""

    def __init__(self, app: App) -> None:
        self._app = app
        self._receipts: dict[str, Receipt] = {}

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        path = scope["path"] if scope["type"] == "http" else ""
        if path.endswith((LOAD_PATH, UNLOAD_PATH)) and get_header(scope, _VERSION_HEADER):
            await self._record_call(scope, receive, send)
        elif path.endswith("/v1/models") and scope.get("query_string") == _RECEIPTS_QUERY:
            await self._list_receipts(scope, receive, send)
        else:
            await self._app(scope, receive, send)

    async def _record_call(self, scope: Message, receive: Receive, send: Send) -> None:
        body, receive = await read_body(receive)

        async def send_and_record(message: Message) -> None:
            if message.get("status") == 200:
                with suppress(ValueError, LookupError, TypeError):
                    version = int(get_header(scope, _VERSION_HEADER))
                    receipt = Receipt(version, is_loaded=scope["path"].endswith(LOAD_PATH), body=body)
                    self._add(json.loads(body)["lora_name"], receipt)
            await send(message)

        await self._app(scope, receive, send_and_record)

    def _add(self, name: str, receipt: Receipt) -> None:
        receipts = self._receipts
        receipts[name] = receipt
        if len(receipts) > MAX_ADAPTERS:
            del receipts[min(receipts, key=lambda each: (receipts[each].is_loaded, receipts[each].version))]

    async def _list_receipts(self, scope: Message, receive: Receive, send: Send) -> None:
        is_authorized = False

        async def send_refusal(message: Message) -> None:
            nonlocal is_authorized
            is_authorized |= message.get("status") == 200
            if not is_authorized:
                await send(message)

        await self._app(scope, receive, send_refusal)
        if is_authorized:
            await respond(send, 200, msgspec.json.encode(self._receipts))
