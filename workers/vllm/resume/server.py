"""Records and replays the outputs of requests in vLLM's API server, between its engine client and its parsers."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial
from operator import itemgetter
from typing import Any
from weakref import WeakKeyDictionary

from kvferry.common.protocol.trails import OTHER_SAMPLES, Action, Feature, Output, Record
from kvferry.workers.engine_check import intercept
from kvferry.workers.resume.middleware import CURRENT, ResumeMiddleware
from kvferry.workers.resume.stream import Stream
from kvferry.workers.vllm.compat import resume as compat
from kvferry.workers.vllm.compat.cache_feed import has_feed
from kvferry.workers.vllm.compat.runtime import fail_calls_on_exit, find_handoff_sibling
from kvferry.workers.vllm.resume.scheduler import PARAM, can_continue
from kvferry.workers.vllm.shutdown import delay_shutdown

__all__ = ["ServerAdapter"]

log = logging.getLogger(__name__)

_RESPONSES = "/v1/responses"
_FAILURES = ("abort", "error")
_LAST_RESPONSE_EVENTS = (b"event: response.completed\n", b"event: response.incomplete\n")


@dataclass(slots=True)
class _Prompt:
    """One call of ``generate``.

    Attributes:
        cached: Its cache hits on the instance that first served it.
        replayed: The result of each earlier output, or None if it has none, by the output's position in the stream.
    """

    index: int
    cached: tuple[int | None, int | None] | None
    replayed: dict[int, Any] = field(default_factory=dict)


@dataclass(slots=True)
class _Generation:
    """The calls of one stream. Their results reach the parsers one at a time, so that a trail has the order of the events."""

    prompts: dict[str, _Prompt] = field(default_factory=dict)  # by the ID that vLLM's caller has chosen
    states: list[Any] = field(default_factory=list)  # vLLM's RequestState of each sequence
    turn: asyncio.Condition = field(default_factory=asyncio.Condition)
    num_replayed: int = 0


class ServerAdapter:
    """The :class:`~kvferry.workers.resume.middleware.Adapter` for the vLLM whose FastAPI application has ``state``."""

    def __init__(self, state: Any) -> None:
        self._state = state
        self._generations = WeakKeyDictionary[Stream, _Generation]()

    def start(self, middleware: ResumeMiddleware) -> set[Feature]:
        if (client := getattr(self._state, "engine_client", None)) is None:
            return set()
        engine = client.vllm_config
        if not any(getattr(each, "restores_outputs", False) for each in compat.list_connectors(engine)):
            return set()
        fail_calls_on_exit(getattr(client, "engine_core", None))
        transfer = engine.kv_transfer_config
        has_sibling = transfer.kv_connector == "MultiConnector" and find_handoff_sibling(transfer)
        features = (set() if has_sibling else {Feature.SAMPLES}) | ({Feature.CACHE} if has_feed(engine) else set())
        if why := compat.find_server_obstacle(engine):
            log.warning("only streams of plain text can continue on another instance, because %s", why)
            return features
        self._engine, self._processor = engine, client.output_processor
        intercept(client, "generate", self._generate)
        delay_shutdown(client, middleware)
        intercept(client.engine_core, "add_request_async", self._submit)
        return features | {Feature.RESUME}

    def list_conditions(self) -> list[Feature]:
        return []

    def can_record(self, path: str) -> bool:
        """A response that calls the server's own tools would call them again."""
        return not (path.endswith(_RESPONSES) and getattr(self._state.args, "tool_server", None))

    def take_snapshot(self, stream: Stream) -> Record | None:
        if (generation := self._generations.get(stream)) is None or len(generation.prompts) != 1 or not generation.states:
            return None
        [prompt], states = generation.prompts.values(), generation.states
        if len(states) != (states[0].parent_req.n if states[0].parent_req else 1):  # The others are still being submitted.
            return None
        outputs = tuple(map(_read_output, states))
        for state, output in zip(states, outputs, strict=True):
            is_running = state.request_id in self._processor.request_states
            if not output.tokens or (output.finish_reason in (None, *_FAILURES) and not is_running):
                return None
        hits = ((state.num_cached_tokens, state.num_cache_creation_tokens) for state in states)
        outputs[0].cached = prompt.cached or min(hits, key=itemgetter(0))  # vLLM reports the sample with the fewest.
        num_tokens, has_finished = sum(len(each.tokens) for each in outputs), any(each.finish_reason for each in outputs)
        return Record(0, states[0].prompt_len, num_tokens, outputs, (), has_finished)

    async def make_offer(self, stream: Stream) -> None:
        """A moving request's KV is in the prefix cache, from which a prefill request hands it off."""

    def note_event(self, stream: Stream, event: bytes) -> None:
        """Give the items of a stored response the IDs that the client knows, by which its next request refers to them."""
        store = getattr(getattr(self._state, "openai_serving_responses", None), "response_store", None)
        if not store or not event.startswith(_LAST_RESPONSE_EVENTS):
            return
        renamed = {json.loads(ours): json.loads(theirs) for ours, theirs in stream.events.renamed.items()}
        stored = store.get(json.loads(event.partition(b"data: ")[2])["response"]["id"])
        for holder in (stored, *stored.output) if stored else ():
            for name in ("id", "call_id", "created_at"):
                if (value := getattr(holder, name, None)) in renamed:
                    setattr(holder, name, renamed[value])

    def _generate(
        self, original: Callable[..., Any], /, prompt: Any, sampling_params: Any, request_id: str, **options: Any
    ) -> AsyncGenerator[Any, None]:
        results: AsyncGenerator[Any, None] = original(prompt, sampling_params, request_id, **options)
        if (stream := CURRENT.get()) is None or stream.action is Action.PREFILL:
            return results
        generation = self._generations.setdefault(stream, _Generation())
        index = len(generation.prompts)
        cached = next((each.cached for each in stream.earlier_outputs if each.prompt == index), None)
        call = generation.prompts[request_id] = _Prompt(index, cached)
        return _follow(stream, generation, call, results, is_recorded=compat.is_streamed(sampling_params))

    async def _submit(self, original: Callable[[Any], Awaitable[None]], /, request: Any) -> None:
        """Send one sequence to the engine with its earlier output, after replaying that. A finished one is not sent."""
        stream, state = CURRENT.get(), self._processor.request_states.get(request.request_id)
        extra_args = getattr(request.sampling_params, "extra_args", None) or {}
        if isinstance(given := extra_args.get("kv_transfer_params"), dict) and PARAM in given:  # from a client
            compat.set_transfer_params(request, lambda params: params.pop(PARAM))
        if stream is None or state is None:
            await original(request)
            return
        if stream.action is Action.PREFILL:
            tokens, has_prompt_logprobs = stream.list_tokens(0, 0), False
        else:
            generation = self._generations[stream]
            generation.states.append(state)
            call = generation.prompts[state.external_req_id]
            tokens = stream.list_tokens(call.index, state.request_index)
            has_prompt_logprobs = state.logprobs_processor.prompt_logprobs is not None
            if stream.earlier_outputs and not self._replay(stream, call, state, tokens):
                return
            if isinstance(given, dict) and OTHER_SAMPLES in given and stream.action is Action.RESUME:
                compat.set_transfer_params(request, partial(_select_sample, state.request_index))
        if tokens:
            compat.set_transfer_params(
                request, lambda params: params.update({PARAM: tokens}), has_prompt_logprobs=has_prompt_logprobs
            )
        await original(request)

    def _replay(self, stream: Stream, call: _Prompt, state: Any, tokens: list[int]) -> bool:
        """Detokenize a sequence's earlier output, and return whether the sequence goes on."""
        key = call.index, state.request_index
        outputs = [(position, each) for position, each in enumerate(stream.earlier_outputs) if (each.prompt, each.sample) == key]
        has_finished = any(each.finish_reason for _, each in outputs)
        if not can_continue(self._engine, tokens, state.prompt_len - has_finished, state.max_tokens_param + has_finished):
            stream.fail(502, "the earlier output exceeds this instance's limits")
            raise ValueError("cannot resume a stream whose output exceeds the limits of this instance")
        result = None
        for position, output in outputs:
            result = call.replayed[position] = compat.replay(self._processor, state, output)
        if state.request_id in self._processor.request_states:
            return True
        if result.finished if result else state.parent_req is None:  # Without streaming, only the last sample has a result.
            compat.end_results(state)
        return False


async def _follow(
    stream: Stream, generation: _Generation, call: _Prompt, results: AsyncGenerator[Any, None], *, is_recorded: bool
) -> AsyncGenerator[Any, None]:
    """Yield the results of a prompt's earlier outputs, and then record and yield those from the engine."""
    turn = generation.turn
    async with aclosing(results):
        try:
            result = await anext(results, None)  # Submitting the sequences has filled in ``call.replayed``.
            for position, earlier in sorted(call.replayed.items()):
                async with turn:
                    while generation.num_replayed < position:
                        await turn.wait()
                    if earlier is not None:
                        yield _set_cached(earlier, call)
                    generation.num_replayed += 1
                    turn.notify_all()
            call.replayed.clear()
            while result is not None:
                async with turn:
                    while generation.num_replayed < len(stream.earlier_outputs):
                        await turn.wait()
                    if is_recorded:
                        _record(stream, call, result)
                    yield _set_cached(result, call)
                    await stream.flush()
                result = await anext(results, None)
        except Exception as error:
            stream.fail(*compat.describe_error(error))
            raise


def _read_output(state: Any) -> Output:
    """Return all output so far of a sequence that does not stream."""
    logprobs, output = state.logprobs_processor, Output([*state.detokenizer.output_token_ids], sample=state.request_index)
    output.logprobs = compat.read_logprobs(logprobs.logprobs)
    output.prompt_logprobs = compat.read_logprobs(logprobs.prompt_logprobs)
    if final := compat.find_final_output(state):
        output.finish_reason, output.stop_reason = final.finish_reason, final.stop_reason
    return output


def _select_sample(index: int, params: dict[str, Any]) -> None:
    """Leave only one sample's hand-off in the transfer parameters of a moving request."""
    if (own := params.pop(OTHER_SAMPLES).get(str(index))) is not None:
        params.clear()
        params.update(own)


def _set_cached(result: Any, call: _Prompt) -> Any:
    """To the instance that resumes a stream, its whole prompt may be a cache hit."""
    if call.cached is not None:
        result.num_cached_tokens, result.num_cache_creation_tokens = call.cached
    return result


def _record(stream: Stream, call: _Prompt, result: Any) -> None:
    for each in result.outputs:
        if each.finish_reason in _FAILURES:
            stream.fail(0 if each.finish_reason == "abort" else 500, "the engine ended the request")
        logprobs, num_prompt_tokens = compat.read_logprobs(each.logprobs), 0
        output = Output([*each.token_ids], "", call.index, each.index, logprobs, each.finish_reason, each.stop_reason)
        if call.cached is None:
            call.cached = output.cached = result.num_cached_tokens, result.num_cache_creation_tokens
            num_prompt_tokens = len(result.prompt_token_ids)
        output.prompt_logprobs = compat.read_logprobs(result.prompt_logprobs or None)
        stream.add_output(output, num_prompt_tokens)
