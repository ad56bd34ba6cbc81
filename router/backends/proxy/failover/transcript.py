"""What a client has received of a stream. It is parsed from the journal only after a failure. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvferry.router.backends.proxy.failover.dialect import Dialect
from kvferry.router.backends.proxy.failover.journal import Journal
from kvferry.router.payloads.bodies import is_set, parse, write
from kvferry.router.payloads.sse import DONE, split_event

PARSED = "the output went through a reasoning or tool parser"

_MAX_TAIL_CHARS = 256


class Transcript:
    """The state of the client's stream, across all instances that served it.

    Attributes:
        identity: The fields that are the same in all its events.
        tail: The end of the text.
        last_text: The text of the last event that had any. That event carried the tokens at ``last_text_span``.
        opening: The first text and the number of tokens that produced it, if a parser may have consumed some of those.
        has_text: For tokens that had an event of their own, by ID, whether that event had text.
        next_offset: The ``text_offset`` of the next token's logprob.
        obstacle: Why the stream cannot continue, if it cannot.
    """

    def __init__(self, journal: Journal, body: Mapping[str, Any], dialect: Dialect) -> None:
        self.identity: dict[str, Any] = {}
        self.prompt: list[int] = []
        self.tokens: list[int] = []
        self.tail = self.last_text = ""
        self.last_text_span = range(0)
        self.opening: tuple[str, int] | None = None
        self.has_text: dict[int, bool] = {}
        self.next_offset = 0
        self.obstacle: str | None = None
        self.is_finished = self.is_done = self._owes_usage = False
        self._dialect = dialect
        try:
            self._owes_usage = is_set(body.get("stream_options") or {}, "include_usage")
            self._load(journal)
        except (ValueError, LookupError, TypeError, AttributeError):
            self.obstacle = "the engine did not return token IDs"
            self.is_finished = False

    def add(self, event: Mapping[str, Any], span: range) -> None:
        """Note an event that the client receives, which was generated from the tokens at ``span``."""
        if event.get("usage"):  # A server can be configured to send usage that the client did not request.
            self._owes_usage = bool(event["choices"])
        for choice in event["choices"]:
            text = get_text(choice)
            # Before the first text, an empty event may only mean that the engine holds text back.
            if len(span) == 1 and span.start < len(self.tokens) and (text or self.tail):
                self.has_text[self.tokens[span.start]] = bool(text)
            if text:
                self.tail = (self.tail + text)[-_MAX_TAIL_CHARS:]
                self.last_text = text
                self.last_text_span = span
            if (logprobs := choice.get("logprobs")) and logprobs.get("text_offset"):
                self.next_offset = logprobs["text_offset"][-1] + len(logprobs["tokens"][-1])
            self.is_finished |= bool(choice.get("finish_reason"))

    def count_usage(self) -> dict[str, int]:
        num_prompt = len(self.prompt)
        num_output = len(self.tokens)
        return {"prompt_tokens": num_prompt, "total_tokens": num_prompt + num_output, "completion_tokens": num_output}

    def build_ending(self) -> bytes:
        """Return the events that a finished stream still lacks."""
        usage = format_event({**self.identity, "choices": [], "usage": {**self.count_usage(), **self._dialect.usage}})
        return b"" if self.is_done else usage + DONE if self._owes_usage else DONE

    def _load(self, journal: Journal) -> None:
        self.prompt = [*map(int, journal.prompt_ids[:-1].split(b","))]
        self.tokens = [*map(int, journal.output_ids.split(b",")[:-1])]
        first, recent = ([*filter(None, map(parse_event, events))] for events in (journal.first, journal.recent))
        self.identity = {name: first[0][name] for name in ("id", "object", "created", "model")}
        self.is_done = any(event.endswith(DONE) for event in journal.recent)
        counts = [sum(len(choice.get("token_ids") or ()) for choice in event["choices"]) for event in recent]
        position = len(self.tokens) - sum(counts)
        for event, count in zip(recent, counts, strict=True):
            self.add(event, range(position, position := position + count))
        choices = [choice for event in (*first, *recent) for choice in event["choices"]]
        opening: dict[str, Any] = next((choice for choice in choices if choice.get("token_ids")), {})
        if opening.get("delta") == {} and self.tail:
            early = [choice for event in first for choice in event["choices"]]
            self.opening = "".join(map(get_text, early)), sum(len(choice.get("token_ids") or ()) for choice in early)
        if any(map(is_parsed, choices)) or (self.opening and not self.opening[0]):
            self.obstacle = PARSED
        elif not self.tail and len(self.tokens) > sum(counts):
            self.obstacle = "too many of the last tokens produced no text"


def parse_event(raw: bytes) -> dict[str, Any] | None:
    """Return the JSON object of an event, or None for other data such as ``[DONE]``. Raises ValueError."""
    data = split_event(raw)[1]
    return parse(data) if data.startswith(b"{") else None


def format_event(event: Mapping[str, Any]) -> bytes:
    return b"data: %b\n\n" % write(event)


def get_text(choice: Mapping[str, Any]) -> str:
    return (choice["delta"].get("content") if "delta" in choice else choice["text"]) or ""


def is_parsed(choice: Mapping[str, Any]) -> bool:
    return any(value for name, value in choice.get("delta", {}).items() if name not in ("role", "content"))
