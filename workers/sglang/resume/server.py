"""Connects the middleware that resumes streams to SGLang's ``TokenizerManager``."""

from __future__ import annotations

import copy
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

import msgspec

from kvferry.common.protocol.trails import Action, Feature, Offer, Output, Record
from kvferry.workers.engine_check import intercept
from kvferry.workers.resume.middleware import CURRENT, ResumeMiddleware
from kvferry.workers.resume.stream import Stream
from kvferry.workers.sglang.constants import EARLIER_OUTPUT, OFFER
from kvferry.workers.sglang.resume.results import Results, read_logprobs

__all__ = ["install"]

_MakeOffer = Callable[[Any], Awaitable[Offer | None]]


def install(manager: Any, make_offer: _MakeOffer | None = None) -> None:
    """Add the middleware inside SGLang's own, and therefore behind its authentication. The server may already have started.

    ``make_offer`` gets the ``ReqState`` of a request that is to move with its KV.
    """
    server = sys.modules.get("sglang.srt.entrypoints.http_server")  # An offline engine has none.
    adapter = ServerAdapter(manager, server and server.app.state, make_offer)
    if server:
        server.app.router.middleware_stack = ResumeMiddleware(server.app.router.middleware_stack, adapter)


class ServerAdapter:
    """The :class:`~kvferry.workers.resume.middleware.Adapter` for the SGLang whose FastAPI application has ``state``."""

    def __init__(self, manager: Any, state: Any, make_offer: _MakeOffer | None) -> None:
        self._manager, self._state, self._make_offer = manager, state, make_offer
        self._states = WeakKeyDictionary[Stream, Any]()  # SGLang's ReqState of each request
        self._results = WeakValueDictionary[int, Results]()  # by the id() of each stream's GenerateReqInput
        intercept(manager, "generate_request", self._generate)
        intercept(manager, "_send_one_request", self._submit)
        intercept(manager, "_send_batch_request", self._submit_batch)
        if manager.config_value("tool_call_parser") or manager.config_value("reasoning_parser"):
            intercept(manager, "_handle_batch_output", self._note_steps)  # Without parsers, merging only saves time.

    def start(self, _: ResumeMiddleware) -> set[Feature]:
        return {Feature.RESUME, Feature.OFFERS} if self._make_offer else {Feature.RESUME}

    def list_conditions(self) -> list[Feature]:
        if self._manager.gracefully_exit:  # After SIGTERM, SGLang waits for its requests by itself.
            return [Feature.LEAVING]
        return [] if self._manager.is_pause or self._manager.is_healthy() else [Feature.UNHEALTHY]

    def can_record(self, path: str) -> bool:
        """A response that calls the server's own tools would call them again."""
        responses = getattr(self._state, "openai_serving_responses", None)
        return not (path.endswith("/v1/responses") and getattr(responses, "tool_server", None))

    def take_snapshot(self, stream: Stream) -> Record | None:
        """The API server gets the tokens of a request that does not stream in batches of 50, and with an offer."""
        if (state := self._states.get(stream)) is None or state.finished or not state.output_ids:
            return None
        output = Output([*state.output_ids], logprobs=read_logprobs(state.output_token_logprobs, state.output_top_logprobs))
        output.cached = next((each.cached for each in stream.earlier_outputs), (state.request_stats.cached_tokens, None))
        return Record(0, state.request_stats.prompt_tokens, len(output.tokens), (output,))

    async def make_offer(self, stream: Stream) -> Offer | None:
        state = self._states.get(stream)
        offer = await self._make_offer(state) if self._make_offer and state is not None and not state.finished else None
        if offer and offer.is_suspended:
            await stream.flush_at(offer.num_output_tokens)
        return offer

    def note_event(self, stream: Stream, event: bytes) -> None:
        """Routers do not let clients refer to stored responses."""

    def _generate(self, original: Callable[..., Any], /, obj: Any, *args: Any, **kwargs: Any) -> AsyncGenerator[Any, None]:
        generated: AsyncGenerator[Any, None] = original(obj, *args, **kwargs)
        if (stream := CURRENT.get()) is None or stream.action is Action.PREFILL:
            return generated
        results = Results(stream, is_incremental=self._manager.incremental_streaming_output)
        if not obj.stream:
            return _keep_cache_hits(results, generated)
        self._results[id(obj)] = results
        return _follow(stream, results, generated)

    def _note_steps(self, original: Callable[[Any], Awaitable[None]], /, batch: Any) -> Awaitable[None]:
        for index, text in enumerate(getattr(batch, "output_strs", None) or ()):
            state = self._manager.rid_to_state.get(batch.rids[index])
            if state is not None and (results := self._results.get(id(state.obj))):
                results.note_step(batch.completion_tokens[index], text)
        return original(batch)

    async def _submit(self, original: Callable[[Any], Awaitable[None]], /, request: Any) -> None:
        """Send a tokenized request to the scheduler with its earlier output."""
        _drop_client_output(request)
        if (stream := CURRENT.get()) is not None:
            self._states[stream] = self._manager.rid_to_state.get(request.rid)
            if tokens := stream.list_tokens(0, 0):
                logprobs = [position for output in stream.earlier_outputs for position in output.logprobs or ()]
                params = request.sampling_params = copy.copy(request.sampling_params)
                encoded = msgspec.json.encode(Output(tokens, logprobs=logprobs)).decode()
                params.custom_params = {**(params.custom_params or {}), EARLIER_OUTPUT: encoded}
                if stream.offer and stream.offer.addresses and stream.action is Action.RESUME:
                    params.custom_params[OFFER] = msgspec.json.encode(stream.offer).decode()
        await original(request)

    async def _submit_batch(self, original: Callable[[Any], Awaitable[None]], /, requests: Any) -> None:
        for request in requests:
            _drop_client_output(request)
        await original(requests)


def _drop_client_output(request: Any) -> None:
    if isinstance(params := getattr(request.sampling_params, "custom_params", None), dict):
        params.pop(EARLIER_OUTPUT, None)
        params.pop(OFFER, None)


async def _follow(stream: Stream, results: Results, generated: AsyncGenerator[Any, None]) -> AsyncGenerator[Any, None]:
    has_started = False
    async with aclosing(generated):
        try:
            async for result in generated:
                has_started = True
                for each in results.follow(result):
                    yield each
                    await stream.flush()
                if results.is_complete:
                    return
        except Exception as error:
            if has_started:  # Otherwise SGLang refuses the request with an HTTP status.
                stream.fail(500, type(error).__name__)
            raise


async def _keep_cache_hits(results: Results, generated: AsyncGenerator[Any, None]) -> AsyncGenerator[Any, None]:
    async with aclosing(generated):
        async for result in generated:
            yield results.keep_cache_hits(result) if isinstance(result, dict) else result
