"""Builds the request that continues a stream, and rewrites its events so that the client sees one response.

The new prompt must end with a whole character, because an engine cannot complete one that starts in the prompt. vLLM would even
stream the prompt's text as output. So trailing tokens that produced no text are generated again.

An engine also ignores stop strings that start in the prompt. For an engine that holds back text for them, the router therefore
recovers that text and takes over the matching.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from itertools import combinations
from typing import Any

from kvferry.errors import InvalidRequestError, ProtocolError
from kvferry.router.backends.proxy.failover.dialect import Dialect, list_stops
from kvferry.router.backends.proxy.failover.transcript import PARSED, Transcript, format_event, get_text, is_parsed, parse_event
from kvferry.router.payloads.bodies import is_set

_INCOMPLETE = "\N{REPLACEMENT CHARACTER}"
_DEFAULT_COMPLETION_TOKENS = 16
_MAX_DETOKENIZED_TOKENS = 2048
# Prompt tokens that are detokenized with the output, because some decoders drop the first token's leading space.
_NUM_CONTEXT_TOKENS = 4
_NUM_COMPARED_CHARS = 16
_MAX_INCOMPLETE_TOKENS = 32
# What special tokens look like, such as <|im_end|>, </s> and [INST].
_MAX_MARKER_CHARS = 64
_MARKER = re.compile(r"<[^<>\s]{1,62}>|\[[^\[\]\s]{1,62}\]")
_MAX_GUESSED_TOKENS = 4
_DROPPED_FIELDS = ("max_completion_tokens", "truncate_prompt_tokens", "truncation_side", "prompt_logprobs")


class Continuation:
    """One attempt to continue ``transcript``, which it keeps up to date. Raises InvalidRequestError if it would be inexact.

    Attributes:
        prompt: The original prompt and the output up to the seam. Set by :meth:`build_body`.
        has_stopped: The router matched a stop string, so the caller must end the stream.
    """

    def __init__(
        self, transcript: Transcript, body: Mapping[str, Any], dialect: Dialect, detokenize: Callable[[list[int]], Awaitable[str]]
    ) -> None:
        self.prompt: list[int] = []
        self.has_stopped = False
        self._transcript = transcript
        self._body = body
        self._dialect = dialect
        self._detokenize = detokenize
        self._is_chat = transcript.identity["object"] != "text_completion"
        self._stops = list_stops(body) if dialect.holds_back_text else []
        self._includes_stop = is_set(body, "include_stop_str_in_output")
        self._max_held_chars = 0 if self._includes_stop else max(map(len, self._stops), default=1) - 1
        self._min_tokens = int(float(body.get("min_tokens") or 0))
        self._held = ""
        self._skipped: set[int] = set()  # The special tokens near the seam that produced no text.
        self._position = 0  # The index in the whole output of the engine's next token.
        self._has_confirmed_prompt = False

    async def build_body(self) -> dict[str, Any]:
        """Find the seam and return the request body. A chat has the prompt only if the dialect has a field for it."""
        transcript = self._transcript
        original = self._body
        if transcript.tail:
            await self._find_seam()
        has_logprobs = is_set(original, "logprobs") if self._is_chat else original.get("logprobs") is not None
        # The tokens after the seam produced no text, so the client has not seen them and they can be generated again.
        if not has_logprobs and not is_set(original, "return_token_ids"):
            del transcript.tokens[self._position :]
        self.prompt = transcript.prompt + transcript.tokens[: self._position]
        body = {name: value for name, value in original.items() if name not in _DROPPED_FIELDS}
        if self._is_chat:
            limit = original.get("max_completion_tokens") or original.get("max_tokens")
            if name := self._dialect.chat_prompt_field:
                body[name] = self.prompt
        else:
            limit = original.get("max_tokens") or _DEFAULT_COMPLETION_TOKENS
            body["prompt"] = self.prompt
        if limit:
            body["max_tokens"] = int(float(limit)) - self._position
        if self._min_tokens:
            body["min_tokens"] = max(self._min_tokens - self._position, 0)
        if self._stops:
            del body["stop"]
        return body

    async def splice(self, raw: bytes) -> bytes:
        """Return what the client should receive for one event. If this is cancelled, the transcript is unchanged."""
        try:
            if (event := parse_event(raw)) is None:
                self._transcript.is_done |= b"[DONE]" in raw
                return raw
            if "error" in event:
                raise InvalidRequestError("the engine reported an error", why=str(event["error"]["message"]))
            return await self._rewrite(event)
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            raise ProtocolError("the engine sent a malformed event", why=type(error).__name__) from None

    async def _find_seam(self) -> None:
        """Find the last token that completed the client's text, and the text that the failed engine was holding back.

        vLLM's ``/detokenize`` includes the special tokens that streams skip, and nothing lists them. So each way of skipping
        the tokens that look special is tried, and all those that reproduce the client's text must agree.
        """
        transcript = self._transcript
        span = self._transcript.last_text_span
        await self._check_opening()
        markers = await self._find_markers(transcript.tokens[: span.stop])
        known = {token for token in markers if transcript.has_text.get(token) is False}
        unknown = [token for token in markers if token not in transcript.has_text]
        sizes = range(len(unknown) + 1) if len(unknown) <= _MAX_GUESSED_TOKENS else (0, len(unknown))
        seams: dict[tuple[int, str], set[int]] = {}
        for skipped in (known.union(each) for size in sizes for each in combinations(unknown, size)):
            self._skipped = skipped
            if seam := await self._match_text():
                seams[seam] = skipped
        if len(seams) != 1:
            raise InvalidRequestError("the streamed text does not end at a token boundary")
        [((self._position, self._held), self._skipped)] = seams.items()
        unmatched = () if self._stops else list_stops(self._body)
        if any(transcript.tail.endswith(stop[:size]) for stop in unmatched for size in range(1, len(stop))):
            raise InvalidRequestError("the streamed text ends with a part of a stop string")
        transcript.last_text_span = range(span.start, self._position)

    async def _check_opening(self) -> None:
        """Refuse a stream whose first events were empty because a parser consumed text, and not because it was held back."""
        if self._transcript.opening:
            sent, num_tokens = self._transcript.opening
            text = (await self._read(self._transcript.tokens[:num_tokens])).removeprefix(await self._read([]))
            if not (text.startswith(sent) or _MARKER.sub("", text).startswith(sent)):
                raise InvalidRequestError(PARSED)

    async def _find_markers(self, output: list[int]) -> list[int]:
        """Return the tokens that look special, among those whose text :meth:`_match_text` compares or holds back."""
        num_chars = self._max_held_chars + max(_NUM_COMPARED_CHARS, len(self._transcript.last_text))
        if not _MARKER.search((await self._read(output))[-num_chars - _MAX_MARKER_CHARS :]):
            return []
        texts: dict[int, str] = {}
        for token in reversed(output[-_MAX_DETOKENIZED_TOKENS:]):
            if token not in texts:
                texts[token] = (await self._detokenize([token])).strip()
            if not _MARKER.fullmatch(texts[token]):
                num_chars -= len(texts[token].replace(_INCOMPLETE, ""))
            if num_chars < 0:
                break
        return [token for token, text in texts.items() if _MARKER.fullmatch(text)]

    async def _match_text(self) -> tuple[int, str] | None:
        """Return the position of the seam and the held-back text, or None if the tokens do not give the client's text."""
        transcript = self._transcript
        expected = (transcript.tail if self._max_held_chars else transcript.last_text)[-_NUM_COMPARED_CHARS:]
        for index in transcript.last_text_span[::-1][:_MAX_INCOMPLETE_TOKENS]:
            if not (text := await self._read(transcript.tokens[: index + 1])).endswith(_INCOMPLETE):
                sent, held = self._hold_back(text)
                return (index + 1, held) if sent.endswith(expected) else None
        return None

    async def _rewrite(self, event: dict[str, Any]) -> bytes:
        transcript = self._transcript
        start = self._position
        choice = event["choices"][0] if event["choices"] else {}
        if not self._has_confirmed_prompt and (event.get("prompt_token_ids") or choice.get("prompt_token_ids")) != self.prompt:
            raise InvalidRequestError("the engine did not continue from the given token IDs")
        self._has_confirmed_prompt = True
        if choice and not await self._rewrite_choice(choice):
            return b""
        if usage := event.get("usage"):
            usage |= transcript.count_usage()
            if (details := usage.get("prompt_tokens_details")) and details.get("cached_tokens"):
                details["cached_tokens"] = min(details["cached_tokens"], len(transcript.prompt))
        if extension := event.get("sglext"):  # SGLang can end a chat with the IDs of its prompt and output.
            whole = {"input_ids": transcript.prompt, "output_ids": [transcript.tokens]}
            extension |= {name: ids for name, ids in whole.items() if name in extension}
        transcript.add(event, range(start, self._position))
        return format_event(event | transcript.identity)

    async def _rewrite_choice(self, choice: dict[str, Any]) -> bool:
        """Rewrite a choice in place, and return whether it has anything new for the client."""
        if is_parsed(choice):
            raise InvalidRequestError(PARSED)
        tokens = self._transcript.tokens
        ids = choice.get("token_ids") or []
        text = self._held + get_text(choice)
        repeated = tokens[self._position : self._position + len(ids)]
        if ids[: len(repeated)] != repeated:
            raise InvalidRequestError("the engine did not repeat the tokens that the client had received ahead of their text")
        if found := await self._find_stop(text, ids):
            stop, end, num_tokens = found
            text = text[: end if self._includes_stop else max(end - len(stop), 0)]
            ids = ids[:num_tokens]
            choice |= {"finish_reason": "stop", "stop_reason": stop}
            self.has_stopped = True
        text, self._held = (text, "") if choice.get("finish_reason") else self._hold_back(text)
        choice["token_ids"] = new_ids = ids[len(repeated) :]
        tokens += new_ids
        self._position += len(ids)
        unset = {name: None for name, value in choice.get("delta", {}).items() if value is None}
        choice |= {"delta": {**unset, "content": text}} if self._is_chat else {"text": text}
        if choice.get("logprobs"):
            self._trim_logprobs(choice["logprobs"], slice(len(repeated), len(ids)))
        for name in ("prompt_token_ids",) if is_set(self._body, "return_token_ids") else ("prompt_token_ids", "token_ids"):
            if self._dialect.omits_ids:
                choice.pop(name, None)
            elif name in choice:
                choice[name] = None
        return bool(text or new_ids or choice.get("finish_reason"))

    async def _find_stop(self, text: str, ids: list[int]) -> tuple[str, int, int] | None:
        """Return the first stop string that ``ids`` complete, its end in ``text``, and the number of ``ids`` up to there."""
        tail = self._transcript.tail
        searched = tail + text
        for end in range(len(self._held) + 1, len(text) + 1) if self._stops else ():
            if stop := next((each for each in self._stops if searched.endswith(each, 0, len(tail) + end)), None):
                num_tokens = await self._count_needed(ids, searched[: len(tail) + end], len(stop))
                if self._position + num_tokens > self._min_tokens:
                    return stop, end, num_tokens
        return None

    async def _count_needed(self, ids: list[int], text: str, num_stop_chars: int) -> int:
        """Return how many of an event's tokens it takes to reach the end of ``text``."""
        if len(ids) <= 1:
            return len(ids)
        before = self._transcript.tokens[: self._position]
        num_new_chars = len(text) - len(self._transcript.tail + self._held)
        low = 1
        high = len(ids)
        start = len((await self._read(before)).rstrip(_INCOMPLETE)) + num_new_chars - num_stop_chars
        while low < high:
            middle = (low + high) // 2
            has_stop = text[-num_stop_chars:] in (await self._read(before, ids[:middle])).rstrip(_INCOMPLETE)[max(start, 0) :]
            low, high = (low, middle) if has_stop else (middle + 1, high)
        return low

    def _trim_logprobs(self, logprobs: dict[str, Any], kept: slice) -> None:
        for name, values in logprobs.items():
            if isinstance(values, list):  # SGLang's chats omit the logprobs of an event's earlier steps, which had no text.
                logprobs[name] = values[max(kept.start - max(kept.stop - len(values), 0), 0) : kept.stop]
        if (offsets := logprobs.get("text_offset")) and offsets[0] >= 0:  # SGLang always reports -1.
            logprobs["text_offset"] = [offset - offsets[0] + self._transcript.next_offset for offset in offsets]

    def _hold_back(self, text: str) -> tuple[str, str]:
        cut = max(len(text) - self._max_held_chars, 0)
        return text[:cut], text[cut:]

    async def _read(self, output: list[int], more: Sequence[int] = ()) -> str:
        """Return the text of the end of ``output``, followed by that of ``more``."""
        context = self._transcript.prompt[-_NUM_CONTEXT_TOKENS:]
        tokens = [*(context + output)[-_MAX_DETOKENIZED_TOKENS:], *more]
        return await self._detokenize([token for token in tokens if token not in self._skipped])
