"""One HTTP exchange over either generation endpoint: from bytes to a checked job, and from its tokens to bytes."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Mapping
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

from starlette.datastructures import Headers
from starlette.responses import JSONResponse
from starlette.types import Receive, Scope, Send

from kvferry.errors import NoWorkersError, Stage, UnknownModelError, Where
from kvferry.generation import FinishReason, Token
from kvferry.node import WorkerInfo
from kvferry.router.dispatch import Dispatcher, Job, Run
from kvferry.router.exchange import Exchange, Service
from kvferry.router.jobs import names_directory, namespace_of, prompt_ids, sampling
from kvferry.router.replies import ChatReply, CompletionReply, Reply, extension, usage
from kvferry.router.schema import ChatBody, CompletionBody, parse_body
from kvferry.router.text import TextStream
from kvferry.router.tokenizer import Tokenizers

__all__ = ["Front", "Generation"]

_INLINE_BODY_BYTES = 32 << 10
# Tokens of a prompt that are enough to see how its text goes on: some decoders drop the space before the first one that they see.
_SEEN_BEFORE = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class Front(Service):
    """Of a router whose workers generate."""

    dispatcher: Dispatcher
    tokenizers: Tokenizers

    def worker(self, model: str) -> WorkerInfo:
        """One that serves the model. Raises NoWorkersError where there is none at all, UnknownModelError for another name."""
        members = self.dispatcher.cluster.members
        worker = members.worker(model)
        if worker is not None:
            return worker
        matches = [each for each in map(members.worker, members.models()) if each and names_directory(model, each.model_dir)]
        if len(matches) == 1:
            return matches[0]
        if not members.models():
            raise NoWorkersError("no worker has been announced yet", where=Where(stage=Stage.ADMISSION), hint="See /ready.")
        raise UnknownModelError(
            f"model: {model!r} does not exist", hint="This router serves " + ", ".join(members.models()) + ".", field="model"
        )


class Generation(Exchange):
    """A request that the workers of the cluster serve."""

    def __init__(
        self, front: Front, name: str, body: type[ChatBody | CompletionBody], scope: Scope, receive: Receive, send: Send
    ) -> None:
        id_ = ("chatcmpl-" if body is ChatBody else "cmpl-") + secrets.token_hex(12)
        super().__init__(id_, name, front, scope, receive, send)
        self._front = front
        self._body = body
        self._run: Run | None = None
        self._model: str | None = None
        self._last_token_at: float | None = None

    async def _generate(self, raw: bytes) -> str:
        if len(raw) > _INLINE_BODY_BYTES:
            body = await asyncio.to_thread(parse_body, self._body, raw)
        else:
            body = parse_body(self._body, raw)
        namespace = namespace_of(body.kv_namespace, Headers(scope=self._scope), body.cache_salt)
        worker = self._front.worker(body.model)
        self._model = worker.model
        text = await self._front.tokenizers.of(worker)
        prompt = await asyncio.to_thread(prompt_ids, body, text, worker.context)
        job = Job(
            id=self.id,
            model=worker.model,
            namespace=namespace,
            prompt=prompt,
            sampling=sampling(body, len(prompt), worker.context),
            stops=body.stop,
            streams=body.stream,
            arrived=self._arrived,
            deadline=self._arrived + self._front.request_timeout,
        )
        # An answer of a chat is a text of its own; a completion goes on where the prompt ends, in the middle of a line or not.
        before = prompt[-_SEEN_BEFORE:] if isinstance(body, CompletionBody) else ()
        run = self._run = Run(job, self._front.dispatcher, lambda: TextStream(text.decode, body.stop, before))
        kind = ChatReply if isinstance(body, ChatBody) else CompletionReply
        logprobs = job.sampling.top_logprobs is not None
        reply = kind(self.id, worker.model, int(time.time()), text.shown, logprobs, body.return_token_ids)
        prompt_ids_shown = {"prompt_token_ids": prompt} if body.return_token_ids else {}
        if body.stream:
            include_usage = bool(body.stream_options and body.stream_options.include_usage)
            await self._stream(run, reply, prompt_ids_shown, include_usage, reports_tokens=logprobs or body.return_token_ids)
        else:
            await self._whole(run, reply, prompt_ids_shown)
        return "ok"

    async def _whole(self, run: Run, reply: Reply, extra: dict[str, Any]) -> None:
        texts: list[str] = []
        tokens: list[Token] = []
        finish = FinishReason.LENGTH
        async with aclosing(run.pieces()) as pieces:
            async for piece in pieces:
                self._last_token_at = self._clock.now()
                texts.append(piece.text)
                tokens.append(piece.token)
                finish = piece.finish or finish
        body = {**reply.body("".join(texts), tokens, finish), **extra, "usage": usage(run), "kvferry": extension(run)}
        await self._respond(JSONResponse(body))

    async def _stream(self, run: Run, reply: Reply, first: dict[str, Any], include_usage: bool, *, reports_tokens: bool) -> None:
        """Chunks as tokens come; ``first`` is part of the first one.

        The response starts with the first token, so that what fails before has its own status.
        """
        unseen: list[Token] = []
        finish: FinishReason | None = None
        with_usage = {"usage": None} if include_usage else {}
        async with aclosing(run.pieces()) as pieces:
            async for piece in pieces:
                self._last_token_at = self._clock.now()
                if not self._started:
                    await self._start_stream()
                    opening = reply.opening()
                    if opening is not None:
                        await self._event({**opening, **first, **with_usage})
                        first = {}
                unseen.append(piece.token)
                finish = piece.finish
                if piece.text:
                    await self._event({**reply.chunk(piece.text, unseen, None), **first, **with_usage})
                    unseen, first = [], {}
        rest = unseen if reports_tokens else ()
        closing = {**reply.chunk("", rest, finish or FinishReason.LENGTH), **first, **with_usage}
        await self._event({**closing, "kvferry": extension(run)})
        if include_usage:
            await self._event({**reply.last_chunk(), "usage": usage(run)})
        await self._end_stream()

    def _ended(self) -> Mapping[str, object]:
        metrics, run = self._front.metrics, self._run
        fields: dict[str, object] = {"model": self._model}
        if run is not None:
            prompt, completion = len(run.job.prompt), run.completion_tokens
            metrics.counter("tokens").labels("prompt").inc(prompt)
            metrics.counter("tokens").labels("completion").inc(completion)
            fields |= {"prompt_tokens": prompt, "completion_tokens": completion, "pair": run.pair, "attempts": run.attempts}
            ttft = run.ttft_seconds
            if ttft is not None and run.first_token_at is not None:
                metrics.histogram("ttft_seconds").observe(ttft)
                fields["ttft"] = f"{ttft:.4f}"
                if completion > 1 and self._last_token_at is not None:
                    each = (self._last_token_at - run.first_token_at) / (completion - 1)
                    metrics.histogram("tpot_seconds").observe(max(each, 0.0))
            fields["path"] = run.report.path.value if run.report is not None else None
        return fields
