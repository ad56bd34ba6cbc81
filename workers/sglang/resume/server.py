"""Connects the middleware that resumes streams to SGLang's ``TokenizerManager``."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import WeakMethod

import msgspec

from kvferry.common.protocol.features import OptionalFeature
from kvferry.common.protocol.retries import RETRY_HEADER
from kvferry.common.protocol.trails import Action, Feature, Offer, Output, Record
from kvferry.workers.engine_check import intercept
from kvferry.workers.features import report_off
from kvferry.workers.resume.generators import bind_to_request
from kvferry.workers.resume.middleware import CURRENT, ResumeMiddleware
from kvferry.workers.resume.stream import Stream
from kvferry.workers.sglang.api_server import ApiServer, StatusAdapter
from kvferry.workers.sglang.checks.places import Place
from kvferry.workers.sglang.compat.subscriptions import Subscriber, subscribe
from kvferry.workers.sglang.request.tracker import TRAIL_KEY, ComputationReport
from kvferry.workers.sglang.resume.aliases import draw_alias, extend_aborts, resolve_alias
from kvferry.workers.sglang.resume.request_check import RequestCheck, drop_forged_params
from kvferry.workers.sglang.resume.results import Results, read_logprobs
from kvferry.workers.sglang.resume.settings import Settings

_Generated = AsyncGenerator[Any, None]
_MakeOffer = Callable[[Any], Awaitable[Offer | None]]


def install(server: ApiServer) -> None:
    """Make ``server`` record and resume requests. Call this before it serves its first request."""
    adapter = ServerAdapter(server)
    server.adapter = adapter
    server.announced |= {Feature.RESUME, Feature.PROOF}
    if server.app is not None:
        server.stack = extend_aborts(server.stack, server.manager)


@dataclass(slots=True)
class _Request:
    """A running request that can be resumed elsewhere. ``state`` is SGLang's ``ReqState``, once the request is submitted."""

    check: RequestCheck
    results: Results
    state: Any = None


class ServerAdapter(StatusAdapter):
    """Gives kvferry's engine-independent middleware for resuming requests access to SGLang's API server."""

    def __init__(self, server: ApiServer) -> None:
        super().__init__(server)
        manager = server.manager
        self._make_offer: _MakeOffer | None = None
        self._withdraw: Callable[[str], None] = lambda _: None
        self._can_record_responses = False
        self._settings = Settings(manager)
        self._is_incremental = bool(manager.config_value("incremental_streaming_output"))
        self._requests: dict[Stream, _Request] = {}
        subscribe(manager, "generate_request", Subscriber.FAILOVER, self._generate)
        subscribe(manager, "_send_one_request", Subscriber.FAILOVER, self._submit)
        intercept(manager, "update_request_meta_info", _take_reports)

    def enable_offers(self, make_offer: _MakeOffer, withdraw: Callable[[str], None]) -> None:
        """Let requests move with their KV.

        ``make_offer`` takes a running request's ``ReqState``, and makes its KV available for another instance to fetch.
        ``withdraw`` cancels that, given the name of the returned ``Offer``.
        """
        self._make_offer = make_offer
        self._withdraw = withdraw
        self._server.announced.add(Feature.OFFERS)

    def start(self, middleware: ResumeMiddleware) -> set[Feature]:
        self._can_record_responses = self._prepare_responses()
        return super().start(middleware)

    def can_record(self, path: str) -> bool:
        """Return whether responses on the HTTP ``path`` can be resumed on another instance.

        With a tool server, those on ``/v1/responses`` cannot, because resuming would run their tool calls again.
        """
        return self._can_record_responses or not path.endswith("/v1/responses")

    def take_snapshot(self, stream: Stream) -> Record | None:
        """Return a non-streaming request's output so far, for migration to another instance, or None if there is none.

        The latest tokens may be missing. SGLang's scheduler sends them to the API server only every 50 tokens, when it offers the
        request's KV to another instance, and when the request resumes.
        """
        if (state := self._find_state(stream)) is None or not state.output_ids:
            return None
        check = self._requests[stream].check
        output = Output([*state.output_ids], logprobs=read_logprobs(state.output_token_logprobs, state.output_top_logprobs))
        output.cached = next((each.cached for each in stream.earlier_outputs), (check.num_cached_tokens, None))
        output.computation = check.get_computation(len(output.tokens))
        return Record(0, check.num_prompt_tokens, len(output.tokens), (output,))

    async def make_offer(self, stream: Stream) -> Offer | None:
        state = self._find_state(stream)
        offer = await self._make_offer(state) if self._make_offer and state is not None else None
        if offer:
            stream.withdraw_offer = partial(self._withdraw, offer.name)
        if offer and offer.is_suspended:
            await stream.flush_at(offer.num_output_tokens)
        return offer

    def _prepare_responses(self) -> bool:
        """Prepare SGLang's handler of ``/v1/responses`` for failover. Return False, and report why, if that is not safe."""
        responses = getattr(self._server.app.state, "openai_serving_responses", None)
        if responses is None:  # SGLang keeps running if it cannot create this handler.
            reason = "the server has no openai_serving_responses to handle /v1/responses; other routes fail over"
            report_off(OptionalFeature.FAILOVER, reason, is_expected=True)
            return False
        if not self._server.features.check_part(OptionalFeature.FAILOVER, Place.RESPONSES):
            return False
        self._keep_model_name(responses)
        if responses.tool_server:
            reason = "a request to /v1/responses would call the tools of --tool-server again; other routes fail over"
            report_off(OptionalFeature.FAILOVER, reason, is_expected=True)
        return not responses.tool_server

    def _keep_model_name(self, responses: Any) -> None:
        """Keep the served model name valid on ``/v1/responses``.

        After a weight update from disk, SGLang would accept only the new path, and refuse the streams that fail over.
        """
        name = self._manager.config_value("served_model_name")
        intercept(responses, "_known_model_names", lambda list_names: {name, *list_names()})

    def _find_state(self, stream: Stream) -> Any:
        """Return SGLang's ``ReqState`` for ``stream``, or None if the request is not submitted yet or has finished."""
        request = self._requests.get(stream)
        return None if request is None or request.state is None or request.state.finished else request.state

    def _generate(self, original: Callable[..., _Generated], /, obj: Any, request: Any = None) -> _Generated:
        drop_forged_params(obj.sampling_params)
        stream = CURRENT.get()
        has_alias = _assign_alias(obj, stream, is_retry=RETRY_HEADER in getattr(request, "headers", ()))
        # This only creates SGLang's generator, which does not read the request ``obj`` until it is first iterated. A resumed
        # request can thus still be given its previous instance's prompt and settings afterwards.
        generated = original(obj, request)
        if has_alias:
            generated = _restore_ids(generated)
        if stream is not None:
            generated = self._run(stream, obj, request, generated)
        # A background response outlives its HTTP request.
        return generated if getattr(obj, "background", False) else bind_to_request(generated)

    async def _run(self, stream: Stream, obj: Any, request: Any, generated: _Generated) -> _Generated:
        check = RequestCheck(stream, self._settings, request.scope["path"], await request.body())
        check.adopt(obj)
        results = Results(stream, is_incremental=self._is_incremental)
        results.get_computation = check.get_computation
        if stream.action is not Action.PREFILL:
            generated = _follow(stream, results, generated) if obj.stream else _keep_cache_hits(results, generated)
        self._requests[stream] = _Request(check, results)
        try:
            async with aclosing(generated):
                async for result in generated:
                    yield result
        finally:
            self._requests.pop(stream, None)

    async def _submit(self, original: Callable[[Any], Awaitable[None]], /, tokenized: Any) -> None:
        """Send a tokenized request to the scheduler, with its earlier output if it is resumed."""
        stream = CURRENT.get()
        request = None if stream is None else self._requests.get(stream)
        state = self._manager.rid_to_state.get(tokenized.rid)
        if request is None or state is None:
            await original(tokenized)
            return
        if not request.check.prepare(tokenized):
            # The request cannot resume here, because its prompt or settings differ from those on its previous instance. Abort it,
            # so that SGLang ends it and frees its media instead of sending it to the scheduler.
            self._manager.abort_request(tokenized.rid)
        request.state = state
        state.kvferry_check = request.check
        # A busy SGLang API server merges the output of several engine steps into one result, which can make its tool and
        # reasoning parsers misread a stream. If such parsers are enabled, record where each step ends, to split the result again.
        if state.obj.stream and self._settings.has_parsers:
            _observe_steps(state, request.results)
        await original(tokenized)
        request.check.note_submitted()


def _assign_alias(obj: Any, stream: Stream | None, *, is_retry: bool) -> bool:
    """Give a retried or resumed request a unique internal ID that embeds the ID that its client knows.

    Returns whether the ID was replaced. It is not if the request can run under the client's ID itself.
    """
    known = stream.earlier_ids[0].strip('"') if stream and stream.earlier_ids else None
    if known and known != obj.rid and not _is_client_id(obj.rid, known):
        # The client knows this resumed request only by the ID that the previous instance generated. Embed that ID in the new
        # internal one, so that the client can still abort the request.
        obj.rid = draw_alias(known)
    elif is_retry and obj.rid:
        obj.rid = draw_alias(obj.rid) if isinstance(obj.rid, str) else [draw_alias(each) for each in obj.rid]
    else:
        return False
    return True


def _is_client_id(rid: object, known: str) -> bool:
    """Return whether the request ID ``rid`` was chosen by the client rather than by SGLang.

    Any ``rid`` other than None is the client's, except on the Responses API, where SGLang generates it. That API is recognized by
    the prefix "resp_" of ``known``, the ID in the response.
    """
    return rid is not None and not known.startswith("resp_")


def _observe_steps(state: Any, results: Results) -> None:
    """Patch a request's ``ReqState`` to tell ``results`` where each engine step's output ends.

    A busy API server merges the outputs of several steps, and ``results`` splits them again for SGLang's tool parsers. Only the
    boundaries between steps matter for that, so a step is reported when the next one arrives.
    """
    # The wrapper below is stored on ``state``, so it refers to ``state`` only weakly. A reference cycle would keep the request's
    # prompt in memory until the next garbage collection.
    append_text = WeakMethod(state.append_text)
    tokens = state.output_ids
    previous = ""

    def append(text: str) -> None:
        nonlocal previous
        if tokens:
            results.note_step(len(tokens), previous)
        previous = text
        if method := append_text():
            method(text)

    state.append_text = append


def _take_reports(
    original: Callable[..., None], /, meta_info: dict[str, Any], state: Any, info: dict[str, Any], index: int, *args: Any
) -> None:
    """Consume the scheduler's reports of which weights it used, and remove them from ``customized_info``, which clients see."""
    if TRAIL_KEY in info and (check := getattr(state, "kvferry_check", None)):
        for report in info[TRAIL_KEY][index] or ():
            check.note_report(meta_info, msgspec.json.decode(report, type=ComputationReport))
    original(meta_info, state, {name: values for name, values in info.items() if name != TRAIL_KEY}, index, *args)


async def _restore_ids(generated: _Generated) -> _Generated:
    async with aclosing(generated):
        async for result in generated:
            for each in result if isinstance(result, list) else [result]:
                each["meta_info"]["id"] = resolve_alias(each["meta_info"]["id"])
            yield result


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
            if has_started:
                stream.fail(500, type(error).__name__)
            elif stream.events.num_repeats or stream.earlier_outputs:
                # Record the failure of a resumed stream even before its first result, because some of SGLang's HTTP handlers have
                # already started their response by then.
                is_invalid = isinstance(error, ValueError)
                stream.fail(400 if is_invalid else 500, str(error) if is_invalid else type(error).__name__)
            raise


async def _keep_cache_hits(results: Results, generated: AsyncGenerator[Any, None]) -> AsyncGenerator[Any, None]:
    async with aclosing(generated):
        async for result in generated:
            yield results.keep_cache_hits(result) if isinstance(result, dict) else result
