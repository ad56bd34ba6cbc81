"""``POST /tokenize``: the token ids that a prompt has for its model, as block keys are made of."""

from __future__ import annotations

import asyncio
import json
from typing import Any

from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, Response

from kvferry.errors import DeadlineExceededError, KvferryError, OverloadedError, Stage, Where
from kvferry.router.front import Front
from kvferry.router.http_errors import error_response, plain_error_response
from kvferry.router.jobs import prompt_ids
from kvferry.router.schema import ChatBody, CompletionBody, parse_body

__all__ = ["Tokenize"]

_MOST_AT_ONCE = 8
_SECONDS = 10.0


class Tokenize:
    """Takes the body of either generation endpoint, and generates nothing."""

    def __init__(self, front: Front) -> None:
        self._front = front
        self._running = 0

    async def answer(self, request: Request) -> Response:
        if self._running >= _MOST_AT_ONCE:
            busy = f"the limit of {_MOST_AT_ONCE} concurrent /tokenize requests is reached"
            return error_response(OverloadedError(busy, where=Where(stage=Stage.ADMISSION), hint="Retry later."))
        self._running += 1
        try:
            async with asyncio.timeout(_SECONDS):
                return await self._tokens(request)
        except KvferryError as error:
            return error_response(error)
        except TimeoutError:
            return error_response(DeadlineExceededError("the /tokenize request timed out", where=Where(stage=Stage.ADMISSION)))
        except ClientDisconnect:
            return Response(status_code=499)
        finally:
            self._running -= 1

    async def _tokens(self, request: Request) -> Response:
        raw, limit = bytearray(), self._front.max_body_bytes
        async for part in request.stream():
            raw += part
            if len(raw) > limit:
                message = f"the request body exceeds the limit of {limit} bytes (--max-body-bytes)"
                return plain_error_response(413, message, "request_too_large", {"connection": "close"})
        body = await asyncio.to_thread(_parse, bytes(raw))
        worker = self._front.worker(body.model)
        text = await self._front.tokenizers.of(worker)
        ids = await asyncio.to_thread(prompt_ids, body, text, worker.context)
        return JSONResponse({"model": worker.model, "count": len(ids), "max_model_len": worker.context, "tokens": ids})


def _parse(raw: bytes) -> ChatBody | CompletionBody:
    try:
        fields: Any = json.loads(raw)
    except ValueError:
        fields = None  # which the schema refuses better than we could
    return parse_body(ChatBody, raw) if isinstance(fields, dict) and "messages" in fields else parse_body(CompletionBody, raw)
