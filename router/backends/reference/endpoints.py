"""The reference backend's HTTP endpoints: they validate and tokenize requests, and format tokens as OpenAI responses."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from functools import partial
from typing import Any

from pydantic_core import from_json

from kvferry.common.protocol.generation import FinishReason, Token
from kvferry.errors import OverloadedError, Stage, Where
from kvferry.node import WorkerInfo
from kvferry.router.api.errors import json_response
from kvferry.router.api.exchange import Endpoint, Exchange
from kvferry.router.api.request_ids import read_request_id
from kvferry.router.backends.reference.backend import ReferenceBackend
from kvferry.router.backends.reference.jobs import Job, prompt_ids, sampling
from kvferry.router.backends.reference.replies import ChatReply, CompletionReply, Reply
from kvferry.router.backends.reference.schema import ChatBody, CompletionBody, parse_body
from kvferry.router.backends.reference.text import Piece, TextStream
from kvferry.router.backends.reference.tokenizer import Tokenizers
from kvferry.router.payloads.sse import DONE
from kvferry.router.request.run import Run

_MAX_INLINE_BYTES = 32 << 10
_MAX_CONCURRENT_TOKENIZE = 8
# Prompt tokens that prime the detokenizer for a completion. Some decoders drop the leading space of the first token they see.
_NUM_CONTEXT_TOKENS = 4


def create(backend: ReferenceBackend, tokenizers: Tokenizers) -> list[Endpoint]:
    return [
        Endpoint("/v1/chat/completions", partial(_generate, backend, tokenizers, ChatBody)),
        Endpoint("/v1/completions", partial(_generate, backend, tokenizers, CompletionBody)),
        Endpoint("/tokenize", partial(_tokenize, backend, tokenizers, asyncio.Semaphore(_MAX_CONCURRENT_TOKENIZE))),
    ]


def usage(run: Run[Piece]) -> dict[str, Any]:
    """Return the ``usage`` field of a response."""
    return {
        "prompt_tokens": run.stats.prompt_tokens,
        "completion_tokens": run.stats.completion_tokens,
        "total_tokens": run.stats.prompt_tokens + run.stats.completion_tokens,
        "prompt_tokens_details": {"cached_tokens": run.stats.cached_tokens},
    }


async def tokenize(backend: ReferenceBackend, tokenizers: Tokenizers, raw: bytes) -> tuple[WorkerInfo, tuple[int, ...]]:
    """Return a worker of the model that a completion or chat request names, and the prompt's token IDs."""
    body = await asyncio.to_thread(_parse_either, raw)
    worker = backend.find_worker(body.model)
    return worker, await asyncio.to_thread(prompt_ids, body, await tokenizers.of(worker), worker.context)


async def _generate(
    backend: ReferenceBackend, tokenizers: Tokenizers, schema: type[ChatBody | CompletionBody], exchange: Exchange, raw: bytes
) -> None:
    is_chat = schema is ChatBody
    job_id = ("chatcmpl-" if is_chat else "cmpl-") + secrets.token_hex(12)  # Unlike a client's ID, it must be unique.
    exchange.id = read_request_id(exchange.headers) or job_id
    body = await asyncio.to_thread(parse_body, schema, raw) if len(raw) > _MAX_INLINE_BYTES else parse_body(schema, raw)
    namespace = exchange.parse_tenant(body.kv_namespace, body.cache_salt).namespace
    worker = backend.find_worker(body.model)
    exchange.log_fields["model"] = worker.model
    text = await tokenizers.of(worker)
    prompt = await asyncio.to_thread(prompt_ids, body, text, worker.context)
    params = sampling(body, len(prompt), worker.context)
    job = Job(job_id, worker.model, namespace, prompt, params, body.stop, body.stream, exchange.arrived, exchange.deadline)
    context = () if is_chat else prompt[-_NUM_CONTEXT_TOKENS:]
    run = backend.create_run(job, lambda: TextStream(text.decode, body.stop, context), exchange.idle_seconds)
    exchange.attach(run)
    run.stats.note_response_id(job_id)
    logprobs = params.top_logprobs is not None
    formatter = ChatReply if is_chat else CompletionReply
    reply = formatter(job.id, job.model, int(time.time()), text.shown, logprobs, body.return_token_ids)
    extra = {"prompt_token_ids": prompt} if body.return_token_ids else {}
    if body.stream:
        include_usage = bool(body.stream_options and body.stream_options.include_usage)
        await _stream(exchange, run, reply, extra, include_usage, reports_tokens=logprobs or body.return_token_ids)
        return
    pieces = [piece async for piece in run.pieces()]
    finish = pieces[-1].finish or FinishReason.LENGTH
    response = reply.body("".join(piece.text for piece in pieces), [piece.token for piece in pieces], finish)
    exchange.respond(json_response({**response, **extra, "usage": usage(run), "kvferry": run.summarize()}))


async def _stream(
    exchange: Exchange, run: Run[Piece], reply: Reply, first: dict[str, Any], include_usage: bool, *, reports_tokens: bool
) -> None:
    """Stream chunks, adding ``first`` to the first one. Headers wait for a token, so earlier errors get their own status."""
    unsent: list[Token] = []
    finish: FinishReason | None = None
    common = {"usage": None} if include_usage else {}
    async with contextlib.aclosing(run.pieces()) as pieces:
        async for piece in pieces:
            if not exchange.response.prepared:
                await exchange.start_stream()
                if opening := reply.opening():
                    await exchange.send_event({**opening, **first, **common})
                    first = {}
            unsent.append(piece.token)
            finish = piece.finish
            if piece.text:
                await exchange.send_event({**reply.chunk(piece.text, unsent, None), **first, **common})
                unsent = []
                first = {}
    closing = reply.chunk("", unsent if reports_tokens else (), finish or FinishReason.LENGTH)
    await exchange.send_event({**closing, **first, **common, "kvferry": run.summarize()})
    if include_usage:
        await exchange.send_event({**reply.last_chunk(), "usage": usage(run)})
    exchange.outcome = "ok"
    await exchange.response.write_eof(DONE)


async def _tokenize(
    backend: ReferenceBackend, tokenizers: Tokenizers, slots: asyncio.Semaphore, exchange: Exchange, raw: bytes
) -> None:
    """Respond with the token IDs of a completion or chat request."""
    if slots.locked():
        what = f"the limit of {_MAX_CONCURRENT_TOKENIZE} concurrent /tokenize requests is reached"
        raise OverloadedError(what, where=Where(stage=Stage.ADMISSION), hint="Retry later.")
    async with slots:
        worker, ids = await tokenize(backend, tokenizers, raw)
    exchange.respond(json_response({"model": worker.model, "count": len(ids), "max_model_len": worker.context, "tokens": ids}))


def _parse_either(raw: bytes) -> ChatBody | CompletionBody:
    with contextlib.suppress(ValueError, TypeError):  # parse_body reports malformed bodies.
        if "messages" in from_json(raw):
            return parse_body(ChatBody, raw)
    return parse_body(CompletionBody, raw)
