"""Records the output of SGLang's ``generate_request``, so that an interrupted stream can be resumed. Pure (no I/O).

When a stream resumes, its earlier output is replayed to SGLang's tool and reasoning parsers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import zip_longest
from typing import Any

from kvferry.common.protocol.trails import MIN_LOGPROB, Computation, Difference, Logprobs, Output
from kvferry.workers.resume.stream import Stream
from kvferry.workers.sglang.constants import REQUESTED_ABORT

_CHOSEN = "output_token_logprobs"
_TOP = "output_top_logprobs"
_NUM_LOGPROBS = "output_token_logprobs_length"

Result = dict[str, Any]


class Results:
    """Records a sequence's output so that another instance can resume it, and replays that output on the new instance.

    The replay passes the earlier output through SGLang's tool-call and reasoning parsers.

    A *result* is one item that SGLang's ``generate_request`` yields. Results start at the first output token, even for a resumed
    stream. If ``is_incremental``, each has only the new output, and otherwise all output so far.

    While its API server is busy, as during a replay, SGLang merges several engine steps into one result. This class splits them
    again, because SGLang's parsers drop the text before a tool call if both are in one result.

    Attributes:
        is_complete: Whether the previous instance had already finished the response, and all of it has been replayed.
        get_computation: Given ``n``, returns the weights, adapter and settings that produced the ``n``-th output token.
    """

    def __init__(self, stream: Stream, *, is_incremental: bool) -> None:
        self.is_complete = False
        self.get_computation: Callable[[int], Computation | None] = lambda _: None
        self._stream = stream
        self._is_incremental = is_incremental
        self._earlier = stream.earlier_outputs
        self._cached = next((each.cached for each in self._earlier), None)
        self._earlier_text = "".join(each.text for each in self._earlier)
        # How many characters and tokens of the output have been passed to SGLang's tool and reasoning parsers so far.
        self._num_chars = self._num_tokens = 0
        # The character and token positions in the whole output at which SGLang's next ``generate_request`` result starts.
        self._char_offset = self._token_offset = 0
        # The (token, character) offsets in the output at which engine steps ended. A result that merges several steps is split
        # there.
        self._step_ends: deque[tuple[int, int]] = deque()
        self._num_step_chars = 0

    def note_step(self, num_output_tokens: int, text: str) -> None:
        """Record that an engine step has added ``text``, and brought the output to ``num_output_tokens`` tokens.

        Call this before the next step's result.
        """
        self._num_step_chars += len(text)
        self._step_ends.append((num_output_tokens, self._num_step_chars))

    def keep_cache_hits(self, result: Result) -> Result:
        """Set ``cached_tokens`` in ``result`` to the count from the request's first instance, so that resuming preserves it."""
        if self._cached is not None:
            result["meta_info"]["cached_tokens"] = self._cached[0]
        return result

    def follow(self, result: Result) -> Iterator[Result]:
        """Record the engine's next output for a stream, and yield the outputs to pass to SGLang's response parsers.

        If the stream was resumed from another instance, its earlier output is replayed first to restore the parsers' state.
        """
        reason = self.keep_cache_hits(result)["meta_info"].get("finish_reason")
        if reason and reason["type"] == "abort":
            self._report_abort(int(reason.get("status_code") or 0), str(reason.get("message")))
            yield result
            return
        yield from self._replay(result)
        if self.is_complete:
            return
        num_tokens = result["meta_info"]["completion_tokens"]
        while self._step_ends and self._step_ends[0][0] <= num_tokens:
            if self._num_tokens < (end := self._step_ends.popleft())[0] < num_tokens:
                yield from self._record(self._truncate(result, *end))
        yield from self._record(result)
        if self._is_incremental:
            self._char_offset = self._char_offset + len(result["text"])
            self._token_offset = num_tokens

    def _report_abort(self, status: int, message: str) -> None:
        """Let the router decide what follows an abort, if the stream has output or the server is at fault.

        The router needs the status even before the first token, because the Messages and Responses APIs leave it out of their
        events. An invalid request or an operator's abort then ends with SGLang's own events.
        """
        is_server_error = status >= 500 and REQUESTED_ABORT not in message
        if self._cached or self._earlier or is_server_error:
            self._stream.fail(status, message)

    def _truncate(self, result: Result, num_tokens: int, num_chars: int) -> Result:
        """Return an engine result cut back to an earlier length of the output."""
        lists = {name: each[: num_tokens - self._token_offset] for name, each in _get_lists(result).items()}
        meta = _build_counts(result, num_tokens) | {"finish_reason": None}
        return _edit(result, result["text"][: num_chars - self._char_offset], lists, meta)

    def _replay(self, first: Result) -> Iterator[Result]:
        meta = first["meta_info"]
        text = ""
        sources = _get_lists(first)
        lists: dict[str, list[Any]] = {name: [] for name in sources}
        if not (self._num_tokens or self._num_chars):
            for output in self._earlier:
                start = self._num_tokens
                self._num_tokens = self._num_tokens + len(output.tokens)
                self._num_chars += len(output.text)
                if self._is_incremental:
                    text = ""
                    lists = {name: [] for name in sources}
                text += output.text
                for name, source in sources.items():
                    lists[name] += source[start : self._num_tokens]
                self.is_complete = output.finish_reason is not None
                if self.is_complete and not meta.get("finish_reason"):
                    self._stream.refuse(Difference.EVENTS)
                counts = _build_counts(first, self._num_tokens)
                yield _edit(first, text, lists, counts | ({} if self.is_complete else {"finish_reason": None}))

    def _record(self, result: Result) -> Iterator[Result]:
        meta = result["meta_info"]
        reason = result["meta_info"].get("finish_reason")
        sources = _get_lists(result)
        # Read the result's token IDs and log probabilities only up to its completion_tokens. Without incremental output, SGLang
        # shares those lists between results, and may already have appended later tokens.
        end = meta["completion_tokens"] - self._token_offset
        lists = {name: each[self._num_tokens - self._token_offset : end] for name, each in sources.items()}
        text = result["text"][self._num_chars - self._char_offset :]
        tokens = lists["output_ids"]
        # After a resume, this instance's cumulative text can be shorter than what the previous instance has sent, because the
        # detokenizer holds back trailing text. SGLang's parsers then get the previous instance's text, so that their input never
        # shrinks.
        is_behind = self._char_offset + len(result["text"]) < self._num_chars
        if self._earlier and not (text or tokens or reason):
            return
        self._num_chars = self._num_chars + len(text)
        self._num_tokens = self._num_tokens + len(tokens)
        output = Output(tokens, text, logprobs=read_logprobs(lists.get(_CHOSEN), lists.get(_TOP)))
        output.finish_reason = reason and reason["type"]
        num_prompt_tokens = 0
        if self._cached is None:
            self._cached = output.cached = meta.get("cached_tokens", 0), None
            num_prompt_tokens = meta.get("prompt_tokens", 0)
        output.computation = self.get_computation(self._num_tokens)
        self._stream.add_output(output, num_prompt_tokens)
        if self._is_incremental:
            yield _edit(result, text, lists, {})
        elif is_behind or len(result["output_ids"]) > end:
            lists = {name: each[:end] for name, each in sources.items()}
            yield _edit(result, self._earlier_text if is_behind else result["text"], lists, {})
        else:
            yield result


def read_logprobs(chosen: Sequence[Any] | None, top: Sequence[Any] | None) -> list[Logprobs] | None:
    """Merge SGLang's logprobs of the ``chosen`` and ``top`` tokens into one list per position, with the chosen token first."""
    if not chosen:
        return None
    return [
        [(token, max(MIN_LOGPROB, value), None, None) for value, token, _ in (first, *(others or ()))]
        for first, others in zip_longest(chosen, top or ())
    ]


def _get_lists(result: Result) -> dict[str, list[Any]]:
    """Return the per-token lists of an SGLang result by field name: its output IDs, and any log probabilities."""
    meta = result["meta_info"]
    return {"output_ids": result["output_ids"], **{name: meta[name] for name in (_CHOSEN, _TOP) if name in meta}}


def _build_counts(result: Result, num_tokens: int) -> dict[str, int | None]:
    return dict.fromkeys(result["meta_info"].keys() & {"completion_tokens", _NUM_LOGPROBS}, num_tokens)


def _edit(result: Result, text: str, lists: Mapping[str, list[Any]], meta: Mapping[str, Any]) -> Result:
    logprobs = {name: each for name, each in lists.items() if name != "output_ids"}
    return {**result, "text": text, "output_ids": lists["output_ids"], "meta_info": {**result["meta_info"], **logprobs, **meta}}
