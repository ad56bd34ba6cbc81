"""Splits a request's prompt into its tools, its system prompt and its messages, and hashes each of these parts. Pure."""

from __future__ import annotations

import re
from array import array
from collections.abc import Callable, Hashable, Mapping, Sequence
from itertools import repeat, takewhile
from typing import Any, NamedTuple

import msgspec
import numpy as np
from xxhash import xxh3_64_intdigest

from kvferry.router.backends.proxy.bodies import count_text_bytes, write
from kvferry.router.backends.proxy.raw import Raw
from kvferry.router.scheduling.recent import RecentHashes

__all__ = ["FIRST_MESSAGE", "SYSTEM", "TOOLS", "Options", "Prompt", "Splitter"]

TOOLS, SYSTEM, FIRST_MESSAGE = range(3)
"""The positions of a prompt's parts. The first two are empty if the request does not have them."""

Options = tuple[tuple[str, int], ...]
"""The name and the hash of each field that a request sets and that a chat template can read."""

_Text = bytes | memoryview
_ARRAY_FIELDS = ("messages", "input")
_CONTENT_FIELDS = (*_ARRAY_FIELDS, "prompt", "token_ids", "text", "input_ids")
_OPTION_FIELDS = frozenset(
    {"chat_template", "chat_template_kwargs", "documents", "mm_processor_kwargs", "truncate_prompt_tokens"}
    | {"reasoning_effort", "reasoning", "thinking", "output_config", "tool_choice", "response_format", "verbosity", "text"}
)
# Splitting holds the GIL. A conversation beyond these limits is compared as one text, and any text only by its start.
_MAX_BYTES, _MAX_COMMAS, _MAX_MESSAGES = 16 << 20, 1 << 17, 4096
_MIN_MEDIA_BYTES = 8 << 10
_MAX_SEARCHED_BYTES = 16 << 10
# The start of a long conversation is found by a sample of the text at the last line of a grid before its end.
_GRID_BYTES, _SAMPLE_BYTES, _MAX_GRID_LINES = 16 << 10, 256, 32
_MAX_STARTS = 1024
_NUM_UNSTABLE = 4  # Clients move their cache hints among this many last messages.
_OUTPUT_ROLES = (b"assistant", b"")
_decode_array: Callable[[_Text], list[Any]] = msgspec.json.Decoder(list[msgspec.Raw]).decode
# Quotes inside JSON strings are escaped, so the text of a message cannot match these.
_ROLE = re.compile(rb'"role":"(\w+)"')
_START_BYTES = len(b'{"role":"assistant"')
_COMMON_STARTS = {(b'{"role":"%b","content"' % role)[:_START_BYTES]: role for role in (b"system", b"user", b"assistant")}
_TOOL_RESULT = re.compile(rb'"type":"tool_result"')
_REASONING = re.compile(rb'"(?:reasoning(?:_content)?":"[^"]|type":"(?:thinking|reasoning)")|</think>')
_HINT_WORD = b"cache_"
_HINT = rb'"(?:cache_control|prompt_cache_breakpoint)":(?:\{[^{}]*\}|null)'
_LATER_HINT, _FIRST_HINT = re.compile(b"," + _HINT), re.compile(rb"\{%b,?" % _HINT)
_ONE_BLOCK = re.compile(rb'\[\{(?:"type":"text","text":(?=")|"text":(?="))')
_BILLING_BLOCK = re.compile(rb'\{(?:"type":"text",)?"text":"x-anthropic-billing-header(?:[^"\\]|\\.)*"[^{}]*\},?')


class Prompt(msgspec.Struct):
    """The parts of a prompt. It refers to the request's text, and does not outlive the request.

    Attributes:
        sizes: The bytes of each part, without most of its inline media. Tokens are estimated in proportion to them.
        first_index: The index in the request's array of the part at ``FIRST_MESSAGE``. Negative after :meth:`continue_from`.
        is_text: The prompt has no messages, but one text or array of token IDs in their place.
        parts: The text of each part, or None for the messages that only ``split_again`` returns.
        encoded: The field with the messages as JSON, if it had to be serialized. That saves doing so again for each engine.
    """

    hashes: list[int]
    sizes: list[int]
    options: Options
    first_index: int
    is_text: bool
    parts: list[_Text | None]
    split_again: Callable[[], list[_Text]] = list
    encoded: Mapping[str, msgspec.Raw] = msgspec.field(default_factory=dict)

    def get_part(self, index: int) -> _Text:
        if self.parts[index] is None:
            first, messages = self.parts.index(None), self.split_again()
            self.parts[first:] = messages[first - len(self.parts) :]
        return self.parts[index] or b""

    def release(self) -> None:
        """Drop the references to the request's buffer, which cannot be freed while they exist."""
        self.parts, self.split_again = [], list

    def name_part(self, index: int) -> str:
        number = index - FIRST_MESSAGE + self.first_index
        return "the prompt" if self.is_text else f"message {number}" if number >= 0 else "the stored conversation"

    def continue_from(self, hashes: Sequence[int], sizes: Sequence[int]) -> None:
        """Insert the messages of a stored conversation, which the engine puts before those of the request."""
        place = slice(FIRST_MESSAGE, FIRST_MESSAGE)
        self.parts[place], self.hashes[place], self.sizes[place] = [b""] * len(hashes), hashes, sizes
        self.first_index -= len(hashes)

    def measure_output(self, first: int) -> int:
        """Return the size of the model's response that starts at the part ``first``. A stored one has no text here."""
        end = first
        while end < len(self.parts) and _find_role(self.get_part(end)) in _OUTPUT_ROLES:
            end += 1
        return sum(self.sizes[first:end])

    def find_system_message(self, first: int) -> int | None:
        """Return the first system message from the part ``first`` on."""
        return next((index for index in range(first, len(self.parts)) if _is_system(self.get_part(index))), None)

    def find_dropped_reasoning(self, num_old: int) -> int | None:
        """Return the first of the old parts with reasoning that a template may omit now, because a user's turn follows them."""
        found = None
        for index in range(num_old - 1, SYSTEM, -1):
            if _is_user_turn(part := self.get_part(index)):
                break
            if _find_role(part) in _OUTPUT_ROLES and _REASONING.search(part, 0, _MAX_SEARCHED_BYTES):
                found = index
        if found is None or not any(_is_user_turn(self.get_part(index)) for index in range(num_old, len(self.parts))):
            return None
        return found


class _Start(NamedTuple):
    """The messages in the first ``num_bytes`` of an array, after ``num_system`` system messages that end at ``system_end``."""

    num_bytes: int
    digest: int
    num_system: int
    system_end: int
    hashes: array[int]
    sizes: array[int]


class Splitter:
    """Splits prompts, and of a long conversation only the messages that are new. Hashes are keyed by ``seed``. Thread-safe.

    It never uses what it remembers of another ``cache_salt``, so its time reveals nothing of other tenants.
    """

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._starts = RecentHashes[_Start](_MAX_STARTS)

    def split(self, body: Mapping[str, Any], is_anthropic: bool = False, drops_billing: bool = False) -> Prompt:
        """Return the prompt of a request, which need not be valid.

        Args:
            drops_billing: The engine removes the block of the system prompt in which Claude Code sends a hash of each request.
        """
        name = next(filter(body.get, _CONTENT_FIELDS), "")
        value, start = body.get(name), None
        is_long = name in _ARRAY_FIELDS and type(value) is Raw and 2 * _GRID_BYTES < len(value.text) <= _MAX_BYTES
        text, scope = _serialize(value) if is_long else b"", (str(body.get("cache_salt")), is_anthropic)
        if is_long and (start := self._take_start(scope, text)):
            items = _split_array(b"".join((b"[", text[start.num_bytes + 1 :])), _MAX_MESSAGES - len(start.hashes))
        else:
            items = _split_value(value) if name in _ARRAY_FIELDS else None
        if items is None:  # Without its last byte, a text is a prefix of its continuations.
            start, num_system, inline, messages = None, 0, b"", [_serialize(value)[:_MAX_BYTES][:-1]]
        elif start:
            num_system, inline, messages = start.num_system, bytes(text[1 : start.system_end]), items
        else:
            num_system = len(system := list(takewhile(_is_system, items)))
            inline, messages = b",".join(system), items[num_system:]
        system_text = b"".join((_serialize(body.get("system") or body.get("instructions"))[:_MAX_BYTES], inline))
        if drops_billing and is_anthropic:
            system_text = _BILLING_BLOCK.sub(b"", system_text)
        parts = [_serialize(body.get("tools"))[:_MAX_BYTES], system_text, *messages]
        parts, sizes = (parts, list(map(len, parts))) if items is None else _prepare(parts, is_anthropic=is_anthropic)
        options = () if _OPTION_FIELDS.isdisjoint(body) else _hash_options(body, self._seed)
        hashes = list(map(xxh3_64_intdigest, parts, repeat(self._seed)))
        prompt = Prompt(hashes, sizes, options, num_system, items is None, [*parts])
        if items and type(value) is list:
            prompt.encoded = {name: msgspec.Raw(b"[%b]" % b",".join(items))}
        if start:
            prompt.continue_from(start.hashes, start.sizes)
            prompt.parts[FIRST_MESSAGE : FIRST_MESSAGE + len(start.hashes)] = [None] * len(start.hashes)
            prompt.first_index = num_system
            prompt.split_again = lambda: _prepare(_split_value(value) or [], is_anthropic=is_anthropic)[0]
        if is_long and items and len(hashes) > FIRST_MESSAGE + _NUM_UNSTABLE and len(messages) >= _NUM_UNSTABLE:
            end = len(text) - 1 - sum(len(each) + 1 for each in messages[-_NUM_UNSTABLE:])
            stable = [array("Q", each[FIRST_MESSAGE:-_NUM_UNSTABLE]) for each in (hashes, sizes)]
            found = _Start(end, xxh3_64_intdigest(text[: end + 1], self._seed), num_system, 1 + len(inline), *stable)
            self._starts.current[_locate(scope, text, end // _GRID_BYTES)] = found
            self._starts.trim()
        return prompt

    def _take_start(self, scope: Hashable, text: _Text) -> _Start | None:
        """Remove and return what is known about the first messages of an array."""
        for line in range(len(text) // _GRID_BYTES, 0, -1)[:_MAX_GRID_LINES]:
            start = self._starts.get(key := _locate(scope, text, line))
            if start and xxh3_64_intdigest(text[: start.num_bytes + 1], self._seed) == start.digest:
                self._starts.current.pop(key, None)
                return start
        return None


def _locate(scope: Hashable, text: _Text, line: int) -> int:
    """Return the key of a start that ends between a line of the grid and the next."""
    return hash((scope, line, bytes(text[line * _GRID_BYTES - _SAMPLE_BYTES : line * _GRID_BYTES])))


def _serialize(value: object) -> _Text:
    return value.text if type(value) is Raw else write(value) if value else b""


def _split_value(value: Any) -> list[_Text] | None:
    """Return the items of an array, or a string as a user's message. Return None for other values, and beyond the limits."""
    if type(value) is list:
        try:
            return list(map(msgspec.json.encode, value)) if len(value) <= _MAX_MESSAGES else None
        except (ValueError, TypeError, RecursionError):
            return list(map(write, value))
    if len(text := _serialize(value)) > _MAX_BYTES:
        return None
    return [b"".join((b'{"role":"user","content":', text, b"}"))] if text[:1] == b'"' else _split_array(text, _MAX_MESSAGES)


def _split_array(text: _Text, max_items: int) -> list[_Text] | None:
    if len(text) > _MAX_COMMAS and np.count_nonzero(np.frombuffer(text, np.uint8) == ord(",")) > _MAX_COMMAS:
        return None
    try:
        items = _decode_array(text)
    except (msgspec.DecodeError, RecursionError):
        return None
    return [memoryview(each) for each in items] if len(items) <= max_items else None


def _prepare(parts: list[_Text], *, is_anthropic: bool) -> tuple[list[_Text], list[int]]:
    """Return the parts as they are hashed, and their sizes."""
    joined = b"".join(parts)
    if is_anthropic or (b"_" in joined and _HINT_WORD in joined):  # One byte is much faster to search for.
        parts = [_normalize(bytes(each), is_anthropic=is_anthropic) for each in parts]
    sizes = list(map(len, parts))
    if len(joined) > _MIN_MEDIA_BYTES and max(sizes) > _MIN_MEDIA_BYTES and b'"data' in joined:
        sizes = [count_text_bytes(each) if len(each) > _MIN_MEDIA_BYTES else len(each) for each in parts]
    return parts, sizes


def _normalize(part: bytes, *, is_anthropic: bool) -> bytes:
    """Remove what changes no token. Clients move their cache hints in each turn, and make a string a block to attach one."""
    if _HINT_WORD in part:
        part = _FIRST_HINT.sub(b"{", _LATER_HINT.sub(b"", part))
    if is_anthropic and (found := _ONE_BLOCK.search(part, 0, 64)) and (end := part.rfind(b'"}]')) > found.end():
        part = part[: found.start()] + part[found.end() : end + 1].removesuffix(b',"type":"text"') + part[end + 3 :]
    return part


def _hash_options(body: Mapping[str, Any], seed: int) -> Options:
    fields = {name: body[name] for name in _OPTION_FIELDS.intersection(body)}
    if isinstance(text := fields.pop("text", None), dict):  # Otherwise it is SGLang's prompt.
        fields |= {"text.format": text.get("format"), "text.verbosity": text.get("verbosity")}
    return tuple((name, xxh3_64_intdigest(_serialize(fields[name]), seed)) for name in sorted(fields) if fields[name])


def _find_role(part: _Text) -> bytes:
    """Return a message's role, which clients write first or last, or b"" for an item that a model has produced."""
    if type(part) is bytes and (role := _COMMON_STARTS.get(part[:_START_BYTES])):
        return role
    if found := _ROLE.search(part, 0, 96) or _ROLE.search(part, max(0, len(part) - 96)):
        return found[1]
    return b"tool" if b'_output"' in bytes(part[:96]) + bytes(part[-96:]) else b""


def _is_system(part: _Text) -> bool:
    return _find_role(part) in (b"system", b"developer")


def _is_user_turn(part: _Text) -> bool:
    return _find_role(part) == b"user" and not _TOOL_RESULT.search(part, 0, 256)
