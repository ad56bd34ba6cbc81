"""Records the output of requests in vLLM's API server, and replays it when a request resumes from another instance.

It hooks in between ``AsyncLLM`` and the HTTP handlers, so that their tool and reasoning parsers see the replayed output too.
"""

from __future__ import annotations

import json
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from operator import itemgetter
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from kvferry.common.protocol.features import OptionalFeature
from kvferry.common.protocol.trails import OTHER_SAMPLES, Action, Difference, Feature, Output, Record
from kvferry.workers.engine_check import intercept
from kvferry.workers.features import report_off
from kvferry.workers.features.declarations import FeatureUnavailableError
from kvferry.workers.resume.generators import bind_to_request
from kvferry.workers.resume.middleware import CURRENT, ResumeMiddleware
from kvferry.workers.resume.stream import Stream
from kvferry.workers.vllm.compat import resume as compat
from kvferry.workers.vllm.resume.generation import FAILURES, Generation, Prompt, Sample, follow
from kvferry.workers.vllm.resume.messages import KEY, ModelOrder, ModelReport, encode, take_report
from kvferry.workers.vllm.resume.request_check import RequestCheck
from kvferry.workers.vllm.resume.scheduler import PARAM, can_continue

_RESPONSES = "/v1/responses"
_LAST_RESPONSE_EVENTS = (b"event: response.completed\n", b"event: response.incomplete\n")


class ServerAdapter:
    """Connects the middleware that resumes responses to vLLM's API server, whose FastAPI application has ``state``.

    It implements :class:`~kvferry.workers.resume.middleware.Adapter`.
    """

    def __init__(self, state: Any) -> None:
        self._state = state
        self._generations = WeakKeyDictionary[Stream, Generation]()
        # The state of each sequence whose output is recorded for failover, keyed by its request ID in the engine core.
        self._samples = WeakValueDictionary[str, Sample]()
        # The resumed ones among them that the scheduler has not yet accepted or refused.
        self._unconfirmed = WeakValueDictionary[str, Sample]()
        self._announced: set[Feature] = set()

    def announce(self, feature: Feature) -> None:
        """Name ``feature`` to routers in the responses to their health checks."""
        self._announced.add(feature)

    def start(self, middleware: ResumeMiddleware) -> set[Feature]:
        return self._announced

    def record_requests(self) -> None:
        """Patch the engine's client. Raises FeatureUnavailableError if the engine's settings rule failover out."""
        client = self._state.engine_client
        engine = client.vllm_config
        if why := compat.find_setting_obstacle(engine):
            raise FeatureUnavailableError(why, is_expected=True)
        if not self.can_record(_RESPONSES):
            reason = "a request to /v1/responses would call the tools of --tool-server again; other routes fail over"
            report_off(OptionalFeature.FAILOVER, reason, is_expected=True)
        self._client = client
        self._engine = engine
        self._processor = client.output_processor
        self._check = RequestCheck(engine, self._state.args, client.tokenizer)
        intercept(client, "generate", self._generate)
        intercept(client.engine_core, "add_request_async", self._submit)
        intercept(self._processor, "process_outputs", self._take_reports)
        for name in compat.MESSAGES_LOGGERS:
            logging.getLogger(name).addFilter(_is_worth_logging)
        self._announced |= {Feature.RESUME, Feature.PROOF}

    def list_conditions(self) -> list[Feature]:
        return []

    def can_record(self, path: str) -> bool:
        """Return whether responses on the HTTP ``path`` can be resumed on another instance.

        Those of the Responses API cannot if vLLM has a tool server, because the other instance would run their tool calls again.
        """
        return not (path.endswith(_RESPONSES) and getattr(self._state.args, "tool_server", None))

    def take_snapshot(self, stream: Stream) -> Record | None:
        if (generation := self._generations.get(stream)) is None or len(generation.prompts) != 1:
            return None
        [prompt] = generation.prompts.values()
        if prompt.resolved is None:
            return None
        states = [sample.state for sample in prompt.samples.values()]
        # Return no snapshot of the output until vLLM has submitted all ``n`` samples of the request, as it would lack some.
        if len(states) != (states[0].parent_req.n if states[0].parent_req else 1):
            return None
        outputs = tuple(map(_read_output, states))
        for state, output in zip(states, outputs, strict=True):
            is_running = state.request_id in self._processor.request_states
            if not output.tokens or (output.finish_reason in (None, *FAILURES) and not is_running):
                return None
        # The output snapshot records only one version of the model's weights for all of the request's parallel samples, and the
        # last iteration of this loop sets it. Put running samples last, because a finished one may have ended before a weight
        # update.
        for output in sorted(outputs, key=lambda each: each.finish_reason is None):
            prompt.advance(prompt.samples[output.sample], len(output.tokens))
        outputs[0].computation = prompt.computation or stream.get_earlier_computation(0) or prompt.resolved
        hits = ((state.num_cached_tokens, state.num_cache_creation_tokens) for state in states)
        # Use the cached-token counts of the sample with the fewest hits, as vLLM does in its response.
        outputs[0].cached = prompt.cached or min(hits, key=itemgetter(0))
        num_tokens = sum(len(each.tokens) for each in outputs)
        has_finished = any(each.finish_reason for each in outputs)
        return Record(0, states[0].prompt_len, num_tokens, outputs, (), has_finished)

    async def make_offer(self, stream: Stream) -> None:
        """Do nothing, because vLLM needs no preparation to send a running request's KV to the instance that takes it over.

        The router instead sends this engine a prefill request with the same tokens, which hands the KV off from the prefix cache.
        """

    def note_event(self, stream: Stream, event: bytes) -> None:
        """When a resumed Responses API stream ends, give vLLM's stored copy of the response the IDs that the client has seen.

        The previous instance chose those IDs, and the client's next request refers to them.
        """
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
        if (stream := CURRENT.get()) is None:
            results: AsyncGenerator[Any, None] = original(prompt, sampling_params, request_id, **options)
            return results
        generation = self._generations.setdefault(stream, Generation())
        index = len(generation.prompts)
        earlier = stream.get_earlier_computation(index)
        if earlier and stream.earlier_prompt and not index:
            prompt = self._check.adopt_prompt(prompt, stream.earlier_prompt)
        cached = None
        if stream.action is Action.PREFILL:
            generation.num_replayed = len(stream.earlier_outputs)
        else:
            cached = next((each.cached for each in stream.earlier_outputs if each.prompt == index), None)
            # Apply the previous instance's sampling settings before calling ``generate``, because the detokenizer reads them and
            # the Responses API echoes them.
            if earlier:
                self._check.adopt_sampling(sampling_params, earlier)
        parsers = self._check.list_parsers(compat.find_api_request())
        call = Prompt(index, cached, parsers, partial(compat.forget_media, self._client, prompt))
        generation.prompts[request_id] = call
        results = original(prompt, sampling_params, request_id, **options)
        followed = follow(stream, generation, call, results, is_recorded=compat.is_streamed(sampling_params))
        return bind_to_request(followed)

    async def _submit(self, original: Callable[..., Awaitable[None]], /, request: Any, *args: Any, **kwargs: Any) -> None:
        """Submit one of a request's ``n`` parallel samples to vLLM's engine core.

        If the request is resumed from another instance, the sample continues after the tokens that it generated there. It is not
        run if it had already finished, or if its prompt or settings differ between the two instances.
        """
        stream = CURRENT.get()
        state = self._processor.request_states.get(request.request_id)
        # Drop any earlier output tokens that a client has put into kv_transfer_params. Only this plug-in may set them.
        if PARAM in _get_transfer_params(request):
            compat.set_transfer_params(request, lambda params: params.pop(PARAM))
        if stream is None or state is None:
            await original(request, *args, **kwargs)
            return
        generation = self._generations[stream]
        call = generation.prompts[state.external_req_id]
        tokens = stream.list_tokens(call.index, state.request_index)
        sample = Sample(state, len(tokens), stream.note_versions)
        call.samples[state.request_index] = sample
        self._samples[request.request_id] = sample
        is_adoptable = len(generation.prompts) == 1 and not request.mm_features and request.prompt_embeds is None
        stream.prompt_tokens = state.prompt_token_ids if is_adoptable else None
        difference = self._find_difference(stream, call, request, state, tokens)
        if difference:
            state.queue.put(compat.build_refusal(difference))
        if not difference and self._restore(stream, call, request, state, tokens):
            earlier = stream.get_earlier_computation(call.index)
            weights = earlier.weights if earlier else None
            order = ModelOrder(generation.name, weights, earlier.adapter if earlier else "", stream.is_move)
            compat.add_extra_args(request, encode(order))
            if tokens:
                self._unconfirmed[request.request_id] = sample
            await original(request, *args, **kwargs)
        elif discarded := compat.build_discarded(request, owns_handoff=state.parent_req is None):
            await original(discarded, *args, **kwargs)
        # Hash the prompt for a later failover only after submitting the request, so that the hashing overlaps with its prefill.
        if call.resolved is None:
            call.resolved = self._check.describe(request, call.parsers)

    def _find_difference(self, stream: Stream, call: Prompt, request: Any, state: Any, tokens: list[int]) -> str | None:
        """Return why this API server cannot resume a sequence from another instance, such as a different prompt, or None.

        Before comparing, this gives the sequence the sampling settings that the other instance used.
        """
        is_prefill = stream.action is Action.PREFILL
        if earlier := stream.get_earlier_computation(call.index):
            # A resumed stream must keep the sampling settings of the instance that began it. They have been applied once already,
            # but vLLM has since added its own stop tokens, so apply them again.
            if not is_prefill:
                self._check.adopt_sampling(request.sampling_params, earlier)
            call.resolved = call.resolved or self._check.describe(request, call.parsers)
            if difference := self._check.find_difference(request, earlier, call.resolved, is_prefill=is_prefill):
                return difference
        if is_prefill or not tokens:
            return None
        has_finished = any(each.finish_reason for _, each in _list_earlier(stream, call, state))
        fits = can_continue(self._engine, tokens, state.prompt_len - has_finished, state.max_tokens_param + has_finished)
        return None if fits else Difference.CONTEXT_LENGTH

    def _restore(self, stream: Stream, call: Prompt, request: Any, state: Any, tokens: list[int]) -> bool:
        """Pass a resumed sequence's output from its previous instance to the detokenizer and into the engine's request.

        Returns False if that output is already complete, so that the engine need not run the sequence.
        """
        has_prompt_logprobs = False
        if stream.action is Action.RESUME:
            has_prompt_logprobs = state.logprobs_processor.prompt_logprobs is not None
            if not self._replay(stream, call, state):
                return False
            if OTHER_SAMPLES in _get_transfer_params(request):
                compat.set_transfer_params(request, partial(_select_sample, state.request_index))
        if tokens:
            compat.set_transfer_params(
                request, lambda params: params.update({PARAM: tokens}), has_prompt_logprobs=has_prompt_logprobs
            )
        return True

    def _take_reports(self, original: Callable[..., Any], /, outputs: list[Any], *args: Any, **kwargs: Any) -> Any:
        """Extract the reports that kvferry's scheduler code has attached to a step's outputs, before vLLM processes those.

        A report identifies the weights and LoRA adapter that a request uses, or says why its interrupted stream cannot resume on
        this instance. In the latter case, the request fails.
        """
        if self._unconfirmed:
            self._refuse_unconfirmed(outputs)
        for output in outputs:
            if output.kv_transfer_params is None or (report := take_report(output)) is None:
                continue
            if (sample := self._samples.get(output.request_id)) is None:
                continue
            if report.difference:
                sample.state.queue.put(compat.build_refusal(report.difference))
                # Clear the request ID so that vLLM skips this refused request's output. Removing the output from the list would
                # misalign the log probabilities, which are matched by position.
                output.request_id = ""
            else:
                sample.reports.append((sample.state.detokenizer.num_output_tokens(), report))
                sample.note_versions(report.versions)
        return original(outputs, *args, **kwargs)

    def _refuse_unconfirmed(self, outputs: list[Any]) -> None:
        """Refuse each resumed sequence whose first token has no report.

        Failover is then off in the scheduler, which has ignored the earlier output and begun the response again.
        """
        for output in outputs:
            is_first = output.new_token_ids and self._unconfirmed.pop(output.request_id, None) is not None
            if is_first and KEY not in (output.kv_transfer_params or ()):
                output.kv_transfer_params = encode(ModelReport(difference="features"))

    def _replay(self, stream: Stream, call: Prompt, state: Any) -> bool:
        """Feed a sequence's output from its previous instance to vLLM's detokenizer. Return True if it is unfinished."""
        result = None
        for position, output in _list_earlier(stream, call, state):
            result = call.replayed[position] = compat.replay(self._processor, state, output)
        if state.request_id in self._processor.request_states:
            return True
        # This sample had already finished on the previous instance, so no engine output will close the request's stream. Close it
        # here if the request's other samples have finished too. With ``n`` above 1 and no streaming, ``result`` is None until
        # they have.
        if result.finished if result else state.parent_req is None:
            compat.end_results(state)
        return False


def _is_worth_logging(_: logging.LogRecord) -> bool:
    """Filter out vLLM's log records about a refusal to resume. A refusal is no error, and the router logs it."""
    stream = CURRENT.get()
    return stream is None or not stream.difference


def _get_transfer_params(request: Any) -> dict[str, Any]:
    extra_args = getattr(request.sampling_params, "extra_args", None) or {}
    params = extra_args.get("kv_transfer_params")
    return params if isinstance(params, dict) else {}


def _list_earlier(stream: Stream, call: Prompt, state: Any) -> list[tuple[int, Output]]:
    """Return what one sequence of a resumed request generated on earlier instances, as (position in the response, output)."""
    key = call.index, state.request_index
    return [(position, each) for position, each in enumerate(stream.earlier_outputs) if (each.prompt, each.sample) == key]


def _read_output(state: Any) -> Output:
    """Return all output so far of a sequence that does not stream."""
    logprobs = state.logprobs_processor
    output = Output([*state.detokenizer.output_token_ids], sample=state.request_index)
    output.logprobs = compat.read_logprobs(logprobs.logprobs)
    output.prompt_logprobs = compat.read_logprobs(logprobs.prompt_logprobs)
    if final := compat.find_final_output(state):
        output.finish_reason = final.finish_reason
        output.stop_reason = final.stop_reason
    return output


def _select_sample(index: int, params: dict[str, Any]) -> None:
    """Reduce the ``kv_transfer_params`` of a request that migrates here from another instance to those of sample ``index``.

    With ``n`` above 1, each sample can have its own KV hand-off. A sample without one keeps the request's parameters.
    """
    if (own := params.pop(OTHER_SAMPLES).get(str(index))) is not None:
        params.clear()
        params.update(own)
