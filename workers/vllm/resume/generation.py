"""Feeds a response's ``RequestOutput`` objects to vLLM's HTTP handlers, so that the response can resume elsewhere.

Output from a previous instance is replayed first. New output follows, and is recorded for the router.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import deque
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from kvferry.common.protocol.trails import Computation, Output
from kvferry.workers.resume.stream import Stream
from kvferry.workers.vllm.compat import resume as compat
from kvferry.workers.vllm.resume.messages import ModelReport

FAILURES = ("abort", "error")


@dataclass(slots=True, weakref_slot=True)
class Sample:
    """Tracks one of a prompt's ``n`` parallel samples, whose output is recorded so that another instance can resume it.

    Attributes:
        state: vLLM's ``RequestState``.
        note_versions: Adds the names of weights to those behind the whole response.
        num_recorded: The number of output tokens that have been recorded.
        reports: Which weights and LoRA adapter computed the tokens that are not recorded yet. Each entry is the index of an
            output token, and the scheduler's report that applies from that token on.
        has_stale_kv: Whether the latest recorded token was computed with KV from before a weight update.
    """

    state: Any
    num_recorded: int
    note_versions: Callable[[Sequence[str]], None] = lambda _: None
    reports: deque[tuple[int, ModelReport]] = field(default_factory=deque)
    has_stale_kv: bool = False


@dataclass(slots=True)
class Prompt:
    """The state of one prompt (one ``AsyncLLM.generate`` call) of a response that can resume on another instance.

    Attributes:
        cached: The numbers of prompt tokens that the original instance found in its cache and added to it.
        parsers: The server's reasoning and tool parser settings that apply to the response.
        forget_media: Removes the prompt's media from the API server's record of what the engine core has received. It is called
            if the prompt is never submitted, so that later requests send those media again.
        resolved: The prompt's hash and sampling settings, once it has been submitted to the engine.
        computation: The weights and settings that produced the latest token recorded for failover, if this instance produced it.
        replayed: When a response resumes here, the previous instance's outputs are processed again. This maps each one's position
            in the stream to the resulting ``RequestOutput``, or to None if there was none.
    """

    index: int
    cached: tuple[int | None, int | None] | None
    parsers: dict[str, str]
    forget_media: Callable[[], None]
    resolved: Computation | None = None
    computation: Computation | None = None
    samples: dict[int, Sample] = field(default_factory=dict)
    replayed: dict[int, Any] = field(default_factory=dict)

    def advance(self, sample: Sample, num_recorded: int) -> None:
        """Note that the first ``num_recorded`` output tokens of the sequence ``sample`` are now recorded for failover.

        Weights can change during generation, so this also updates ``self.computation`` to name the weights and LoRA adapter that
        produced the last of those tokens.
        """
        sample.num_recorded = num_recorded
        while sample.reports and sample.reports[0][0] < num_recorded and self.resolved is not None:
            _, report = sample.reports.popleft()
            sample.has_stale_kv = report.has_stale_kv
            has_stale_kv = any(each.has_stale_kv for each in self.samples.values())
            earlier_versions = self.computation.versions if self.computation else ()
            versions = tuple(dict.fromkeys((*earlier_versions, *report.versions)))
            self.computation = replace(
                self.resolved, weights=report.weights, adapter=report.adapter, has_stale_kv=has_stale_kv, versions=versions
            )


@dataclass(slots=True)
class Generation:
    """The ``AsyncLLM.generate`` calls of one HTTP response, one for each of its prompts.

    Their results reach vLLM's HTTP handler one at a time, so that outputs are recorded in the order in which the client gets
    them.
    """

    name: str = field(default_factory=lambda: secrets.token_hex(8))
    # The state of each of the response's prompts, by the request ID that was passed to ``AsyncLLM.generate``.
    prompts: dict[str, Prompt] = field(default_factory=dict)
    turn: asyncio.Condition = field(default_factory=asyncio.Condition)
    num_replayed: int = 0


async def follow(
    stream: Stream, generation: Generation, call: Prompt, results: AsyncGenerator[Any, None], *, is_recorded: bool
) -> AsyncGenerator[Any, None]:
    """Yield any outputs that another instance generated before the request resumed here, and then the new ``results``.

    If ``is_recorded`` is set, the new results are also saved in ``stream``, so that the request can be resumed again.
    """
    turn = generation.turn
    async with aclosing(results):
        try:
            # A resumed request must first yield the output of its previous instance. That output is put into ``call.replayed``
            # only when the request is submitted to this engine, and fetching the first new result is what submits it. So fetch
            # that result now, and yield it later.
            result = await anext(results, None)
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
            if difference := compat.find_refusal(error):
                stream.refuse(difference)
                raise compat.build_refusal(difference) from None
            stream.fail(*compat.describe_error(error))
            raise
        finally:
            if not call.samples:
                call.forget_media()


def _set_cached(result: Any, call: Prompt) -> Any:
    """Set a result's cached-token counts to those of the instance that first served the prompt.

    This instance's counts would mislead the client, because a resumed prompt may be cached in full.
    """
    if call.cached is not None:
        result.num_cached_tokens, result.num_cache_creation_tokens = call.cached
    return result


def _record(stream: Stream, call: Prompt, result: Any) -> None:
    for each in result.outputs:
        if each.finish_reason in FAILURES:
            stream.fail(0 if each.finish_reason == "abort" else 500, "the engine ended the request")
        logprobs = compat.read_logprobs(each.logprobs)
        num_prompt_tokens = 0
        output = Output([*each.token_ids], "", call.index, each.index, logprobs, each.finish_reason, each.stop_reason)
        if call.cached is None:
            call.cached = output.cached = result.num_cached_tokens, result.num_cache_creation_tokens
            num_prompt_tokens = len(result.prompt_token_ids)
        output.prompt_logprobs = compat.read_logprobs(result.prompt_logprobs or None)
        if output.tokens:
            sample = call.samples[each.index]
            call.advance(sample, sample.num_recorded + len(output.tokens))
            output.computation = call.computation or call.resolved
        stream.add_output(output, num_prompt_tokens)
