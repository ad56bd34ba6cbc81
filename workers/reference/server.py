"""The reference engine's HTTP API: a subset of OpenAI's, and a health check. With mTLS, only routers may call it."""

from __future__ import annotations

import asyncio
import logging
import secrets
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from functools import partial
from typing import Any

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from kvferry.common import tracing
from kvferry.common.protocol.generation import HANDOFF_FAILED, FinishReason, Health, SamplingParams, Token
from kvferry.common.protocol.hit_counts import HITS_HEADER, HitCount
from kvferry.common.protocol.http_errors import HTTP, error_body, error_headers
from kvferry.common.protocol.trails import FEATURES_HEADER, Feature
from kvferry.common.tokenizer import ModelText
from kvferry.errors import ContextLengthError, KvferryError, Reason, UnknownModelError
from kvferry.security import CredentialSource, PeerRole
from kvferry.security.roles import Principal
from kvferry.workers.reference.instance import Instance
from kvferry.workers.reference.jobs import Job, prompt_ids, sampling
from kvferry.workers.reference.replies import ChatReply, CompletionReply, Reply
from kvferry.workers.reference.schema import ChatBody, CompletionBody, parse_body, parse_either
from kvferry.workers.reference.text import Piece, TextStream

log = logging.getLogger(__name__)

# Prompt tokens that prime the detokenizer for a completion. Some decoders drop the leading space of the first token they see.
_NUM_CONTEXT_TOKENS = 4
_LEAVING_SECONDS = 3.0  # Longer than the interval of a router's health checks.
# The router passes on an error with one of these reasons. After any other, it tries again.
_FINAL_REASONS = (Reason.INVALID_REQUEST, Reason.CONTEXT_LENGTH, Reason.UNKNOWN_MODEL, Reason.PERMISSION_DENIED, Reason.INTERNAL)


def create_tls_context(credentials: CredentialSource) -> ssl.SSLContext:
    """Return a server context that requires a client certificate, and uses the current credentials in each handshake."""

    def select_current(connection: ssl.SSLObject, *_: object) -> None:
        connection.context = credentials.get().server

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    context.num_tickets = 0  # A resumed session would skip certificate verification.
    context.sni_callback = select_current
    return context


class Server:
    """The request handlers of an instance that accepts sequences of up to ``context`` tokens."""

    def __init__(self, instance: Instance, text: ModelText, context: int) -> None:
        self._instance = instance
        self._model = instance.engine.model
        self._text = text
        self._context = context
        self._is_leaving = False
        self._requests: set[asyncio.Task[Any]] = set()

    async def leave(self) -> None:
        """Announce the shutdown, and wait until the open requests have ended, or all routers know that it is no crash."""
        self._is_leaving = True
        with suppress(TimeoutError):
            async with asyncio.timeout(_LEAVING_SECONDS):
                while self._requests:
                    await asyncio.wait(self._requests)

    def create_application(self, *, has_tls: bool) -> web.Application:
        middlewares = [_report_errors, _require_router] if has_tls else [_report_errors]
        application = web.Application(middlewares=middlewares, client_max_size=0)  # The router limits the size of bodies.
        application.add_routes(
            [
                web.post("/v1/chat/completions", partial(self._complete, ChatBody)),
                web.post("/v1/completions", partial(self._complete, CompletionBody)),
                web.post("/tokenize", self._tokenize),
                web.get("/v1/models", self._list_models),
                web.get("/health", self._get_health),
            ]
        )
        return application

    async def _complete(self, schema: type[ChatBody | CompletionBody], request: web.Request) -> web.StreamResponse:
        if task := asyncio.current_task():  # aiohttp runs each request in a task of its own.
            self._requests.add(task)
            task.add_done_callback(self._requests.remove)
        with tracing.start_server(f"POST {request.path}", request.headers, {}):
            body = await asyncio.to_thread(parse_body, schema, await request.read())
            order = body.kvferry
            job = Job(body.namespace, await self._encode(body))
            if order and len(job.prompt) + len(order.output) >= self._context:  # It would wait for blocks forever.
                raise ContextLengthError(f"the stream has outgrown this instance's context length of {self._context} tokens")
            if order and order.is_prefill:
                await self._instance.prefill(job, order)
                return _respond({"id": order.id, "usage": _describe_usage(job, 0)})
            return await self._generate(request, body, job, sampling(body, len(job.prompt), self._context))

    async def _generate(
        self, request: web.Request, body: ChatBody | CompletionBody, job: Job, params: SamplingParams
    ) -> web.StreamResponse:
        order = body.kvferry
        is_chat = isinstance(body, ChatBody)
        text = TextStream(self._text.decode, body.stop, () if is_chat else job.prompt[-_NUM_CONTEXT_TOKENS:])
        has_logprobs = params.top_logprobs is not None
        id_, created = (order.id, order.created) if order else (secrets.token_hex(12), int(time.time()))
        formatter = ChatReply if is_chat else CompletionReply
        reply = formatter(id_, self._model.name, created, self._text.shown, has_logprobs, body.return_token_ids)
        for token in map(Token, order.output if order else ()):  # Replaying these restores any text that was held back.
            reply.chunk(text.push(token).text, [token], None)
        extra = {"prompt_token_ids": job.prompt} if body.return_token_ids else {}
        async with aclosing(self._instance.generate(job, order, params, text)) as pieces:
            if body.stream:
                return await _stream(request, body, job, reply, extra, pieces)
            output = [piece async for piece in pieces]
        finish = output[-1].finish or FinishReason.LENGTH
        response = reply.body("".join(piece.text for piece in output), [piece.token for piece in output], finish)
        return _respond({**response, **extra, "usage": _describe_usage(job, len(output))}, headers=_describe_hits(job))

    async def _tokenize(self, request: web.Request) -> web.Response:
        body = await asyncio.to_thread(parse_either, await request.read())
        ids = await self._encode(body)
        return _respond({"model": self._model.name, "count": len(ids), "max_model_len": self._context, "tokens": ids})

    async def _list_models(self, _: web.Request) -> web.Response:
        card = {"id": self._model.name, "object": "model", "created": 0, "owned_by": "kvferry", "max_model_len": self._context}
        return _respond({"object": "list", "data": [card]})

    async def _get_health(self, _: web.Request) -> web.Response:
        cache = self._instance.cache
        engine = self._instance.engine
        scheduler = engine.scheduler
        health = Health(
            source=cache.address if cache.is_attached else "",
            vocab_size=min(self._model.vocab_size, self._text.tokens),
            num_steps=engine.num_steps,
            num_running=scheduler.num_admitted,
            num_waiting=len(scheduler.waiting),
            max_sequences=scheduler.max_sequences,
            num_blocks=scheduler.num_blocks,
            block_tokens=self._model.spec.block_tokens,
            usage=scheduler.usage,
            num_prompt_tokens=self._instance.num_prompt_tokens,
            num_cached_tokens=self._instance.num_cached_tokens,
            token_seconds=engine.prefill_seconds / max(1, engine.num_timed_tokens),
        )
        return _respond(health, headers={FEATURES_HEADER: Feature.LEAVING} if self._is_leaving else None)

    async def _encode(self, body: ChatBody | CompletionBody) -> tuple[int, ...]:
        if body.model != self._model.name:
            hint = f"This instance serves {self._model.name}."
            raise UnknownModelError(f"model: {body.model!r} does not exist", hint=hint, field="model")
        return await asyncio.to_thread(prompt_ids, body, self._text, self._model.vocab_size, self._context)


async def _stream(
    request: web.Request,
    body: ChatBody | CompletionBody,
    job: Job,
    reply: Reply,
    extra: dict[str, Any],
    pieces: AsyncIterator[Piece],
) -> web.StreamResponse:
    """Stream chunks, with ``extra`` in the first one. The headers wait for a token, so that earlier errors get their status."""
    num_tokens = len(body.kvferry.output) if body.kvferry else 0
    include_usage = bool(body.stream_options and body.stream_options.include_usage)
    common = {"usage": None} if include_usage else {}
    piece = await anext(pieces)
    response = web.StreamResponse(headers={"content-type": "text/event-stream; charset=utf-8", **_describe_hits(job)})
    await response.prepare(request)

    async def send(chunk: dict[str, Any]) -> None:
        await response.write(b"data: %b\n\n" % msgspec.json.encode({**chunk, **extra}))
        extra.clear()

    if body.kvferry and body.kvferry.is_resumed:
        extra.clear()
    elif opening := reply.opening():
        await send(opening | common)
    unsent = []
    try:
        while piece.finish is None:
            unsent.append(piece.token)
            if piece.text:
                await send(reply.chunk(piece.text, unsent, None) | common)
                num_tokens += len(unsent)
                unsent = []
            piece = await anext(pieces)
    except KvferryError as error:
        # As with vLLM, the router fails over if the event's code is a 5xx status.
        await send({"error": error_body(error)["error"] | {"code": HTTP[error.reason].status}})
    else:
        # The last token shares a chunk with the finish reason, so that a stream is never cut between the two.
        unsent.append(piece.token)
        await send(reply.chunk(piece.text, unsent, piece.finish) | common)
        if include_usage:
            await send({**reply.last_chunk(), "usage": _describe_usage(job, num_tokens + len(unsent))})
    await response.write_eof(b"data: [DONE]\n\n")
    return response


@web.middleware
async def _require_router(request: web.Request, handler: Handler) -> web.StreamResponse:
    Principal.from_certificate(request.get_extra_info("peercert") or {}).require([PeerRole.ROUTER], request.path)
    return await handler(request)


@web.middleware
async def _report_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        return await handler(request)
    except ConnectionResetError:  # The router has aborted the request.
        return web.Response(status=499)
    except KvferryError as error:
        if error.reason in _FINAL_REASONS:
            return _respond(error_body(error), HTTP[error.reason].status, error_headers(error))
        log.warning("%s", error)
        return _respond(error_body(error), HANDOFF_FAILED)


def _respond(body: object, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    return web.Response(body=msgspec.json.encode(body), status=status, headers=headers, content_type="application/json")


def _describe_hits(job: Job) -> dict[str, str]:
    return {HITS_HEADER: HitCount(job.num_cached, len(job.prompt)).encode()}


def _describe_usage(job: Job, num_output_tokens: int) -> dict[str, Any]:
    return {
        "prompt_tokens": len(job.prompt),
        "completion_tokens": num_output_tokens,
        "total_tokens": len(job.prompt) + num_output_tokens,
        "prompt_tokens_details": {"cached_tokens": job.num_cached},
    }
