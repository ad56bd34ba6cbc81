"""Reads and writes JSON bodies, and classifies and edits response events. Pure."""

from __future__ import annotations

import contextlib
import json
import math
import re
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from kvferry.errors import InvalidRequestError
from kvferry.router.payloads import sse
from kvferry.router.payloads.raw import PROMPT_FIELDS, Raw, RawReader
from kvferry.router.payloads.spliced import Outgoing, Piece, Spliced

MAX_PARSED_BYTES = 16 << 10
"""A larger request is not parsed as a whole."""

MESSAGE_FIELDS = ("messages", "input")

_MAX_COMPARED_BYTES = 4 << 20
_FALSE = frozenset({"", "0", "f", "false", "n", "no", "off"})
_INLINE_MEDIA = re.compile(rb'"data(?::[\w/+.-]{1,64};base64,|":")')
# The size of an image or a sound says little about its tokens, so each counts as this much text at most.
MEDIA_BYTES = 4096
# Quotes inside JSON strings are escaped, so generated text cannot match these.
_FINAL = re.compile(rb'"(?:finish_reason": ?["{]|usage": ?\{)')
_UNFINISHED = re.compile(rb'"finish_reason": ?null')
_SERVER_ERROR = re.compile(rb'"(?:status_)?code": ?5\d\d\b')
_MESSAGE = re.compile(rb'"message": ?"((?:[^"\\]|\\.){0,1000})')

_skip_json = msgspec.json.Decoder(msgspec.Raw).decode


class _NonFinite(float):
    """NaN or an infinity. msgspec would write such a ``float`` as null, but refuses a subclass."""


def _parse_float(text: str) -> float:
    return value if math.isfinite(value := float(text)) else _NonFinite(value)


def parse(raw: bytes | bytearray) -> Any:
    """Parse all that Python's ``json`` accepts, as the engines do: also NaN, lone surrogates and a BOM. Raises ValueError."""
    try:
        try:
            return msgspec.json.decode(raw)  # msgspec is several times faster than json.
        except (msgspec.DecodeError, ValueError):
            return json.loads(raw, parse_float=_parse_float, parse_constant=_NonFinite)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None


def is_json(raw: bytes) -> bool:
    """Return whether :func:`parse` would accept ``raw``. This is several times faster if it is standard JSON."""
    try:
        try:
            _skip_json(raw)
        except (msgspec.DecodeError, ValueError, RecursionError):
            parse(raw)
    except ValueError:
        return False
    return True


def write(value: object) -> bytes:
    """Serialize any result of :func:`parse` without changing its meaning. It may contain ``msgspec.Raw``.

    Raises InvalidRequestError.
    """
    try:
        try:
            return msgspec.json.encode(value)
        except (ValueError, TypeError):
            return json.dumps(value, separators=(",", ":"), default=lambda raw: parse(bytes(raw))).encode()
    except RecursionError:
        raise InvalidRequestError("the body is nested too deeply") from None


def encode_messages(body: Mapping[str, Any]) -> dict[str, msgspec.Raw]:
    """Serialize a request's parsed messages, once for routing and for both engines. Raises InvalidRequestError."""
    for name in MESSAGE_FIELDS:
        if type(messages := body.get(name)) is list:
            try:
                return {name: msgspec.Raw(msgspec.json.encode(messages))}
            except (ValueError, TypeError, RecursionError):  # One unusual message must not change how the others are escaped.
                return {name: msgspec.Raw(b"[%b]" % b",".join(map(write, messages)))}
    return {}


def splice(body: Mapping[str, Any]) -> Outgoing:
    """Serialize a request that :func:`read` returned, without copying its unparsed values. Raises InvalidRequestError."""
    try:
        return msgspec.json.encode(body)
    except (ValueError, TypeError, RecursionError):
        return Spliced(_list_pieces(body)) if _has_raw(body) else write(body)


def _has_raw(value: object, depth: int = 3) -> bool:
    if depth and type(value) is dict:
        kinds = set(map(type, value.values()))
        return Raw in kinds or (dict in kinds and any(_has_raw(each, depth - 1) for each in value.values()))
    return type(value) is Raw


def _list_pieces(value: Any) -> list[Piece]:
    if type(value) is Raw:
        return [value.text]
    if not _has_raw(value):
        return [write(value)]
    parsed = {name: each for name, each in value.items() if not _has_raw(each)}
    pieces: list[Piece] = []
    for name, each in value.items():
        if name not in parsed:
            pieces += b"%b%b:" % (b"," if pieces else b"{", write(name)), *_list_pieces(each)
    return [*pieces, b"," + write(parsed)[1:] if parsed else b"}"]


def read(raw: bytes | bytearray) -> dict[str, Any]:
    """Parse a JSON object, leaving field validation to the engine. Raises InvalidRequestError.

    The long values of a large body stay :class:`Raw`, so call this through ``offload`` and write the result with :func:`splice`.
    """
    try:
        body = RawReader(parse).read(raw) if len(raw) > MAX_PARSED_BYTES else parse(raw)
    except ValueError as error:
        raise InvalidRequestError("the body is not valid JSON", why=str(error)) from error
    if not isinstance(body, dict):
        raise InvalidRequestError("the body must be a JSON object")
    return body


def is_set(body: Mapping[str, Any], flag: str) -> bool:
    """Return the value of a boolean field as the engines read it. They also accept strings such as "false"."""
    value = body.get(flag)
    return value.lower() not in _FALSE if isinstance(value, str) else bool(value)


def is_batch(body: Mapping[str, Any]) -> bool:
    """Return whether a request has an array of several prompts."""
    prompt = body.get("prompt") or body.get("text") or body.get("input_ids")
    if type(prompt) is Raw:
        prompt = prompt.outline
    return isinstance(prompt, list) and len(prompt) > 1 and not isinstance(prompt[0], int)


def measure_prompt(body: Mapping[str, Any], serialized: bytes = b"") -> tuple[int, int]:
    """Return (tokens, 0) for a prompt of token IDs, and otherwise (0, bytes of text). ``serialized`` saves serializing it."""
    for tokens in filter(None, map(body.get, ("prompt", "token_ids", "input_ids"))):
        if isinstance(tokens, list) and isinstance(tokens[0], int):
            return len(tokens), 0
        if type(tokens) is Raw and tokens.num_tokens:
            return tokens.num_tokens, 0
    text = serialized
    size = len(serialized)
    if not text or Raw in map(type, body.values()):
        parts = [body[name] for name in PROMPT_FIELDS if name in body]
        text = write([each for each in parts if type(each) is not Raw])
        size = len(text) + sum(len(each.text) - each.num_media_bytes for each in parts if type(each) is Raw)
    return 0, size - len(text) + _count_text_bytes(text) if len(text) > MEDIA_BYTES and b'"data' in text else size


def _count_text_bytes(text: bytes) -> int:
    """Return the size of JSON text in which each inline image or sound counts as 4 KiB at most."""
    return len(text) - sum(max(0, end - start - MEDIA_BYTES) for start, end in list_inline_media(text))


def list_inline_media(text: bytes) -> list[tuple[int, int]]:
    """Return the start and the end of the base64 data of each image or sound in JSON text, which may stop anywhere."""
    spans = []
    end = 0
    while found := _INLINE_MEDIA.search(text, end):
        quote = text.find(b'"', found.end())
        end = quote if quote >= 0 else len(text)
        spans.append((found.start(), end))
    return spans


def has_final_event(events: bytes) -> bool:
    """Return whether an event has a finish reason or the final usage. With ``continuous_usage_stats``, all events have usage."""
    if not _FINAL.search(events):
        return False
    return any(_FINAL.search(event) and not _UNFINISHED.search(event) for event in events.split(b"\n\n"))


def edit_events(events: bytes, edit: Callable[[dict[str, Any]], None]) -> bytes:
    """Apply ``edit`` to the JSON object of each event, in place. An event whose shape ``edit`` cannot handle is unchanged."""
    edited = events.split(b"\n\n")
    for index, event in enumerate(edited):
        head, data = sse.split_event(event)
        with contextlib.suppress(ValueError, LookupError, TypeError, AttributeError):
            if data.startswith(b"{"):
                edit(body := parse(data))
                edited[index] = b"%bdata: %b" % (head, write(body))
    return b"\n\n".join(edited)


def find_stream_error(events: bytes) -> str | None:
    """Return the message of a server error, which engines send as an event after status 200."""
    return find_message(events) if _SERVER_ERROR.search(events) else None


def find_message(error: bytes) -> str | None:
    """Return the start of the message in an engine's error, with its JSON escapes."""
    return message[1].decode(errors="replace") if (message := _MESSAGE.search(error)) else None


def serialize_prompt(body: Mapping[str, Any]) -> bytes:
    """Serialize the fields that form the prompt, such that prompts with a common prefix have a common byte prefix.

    Of a prompt with unparsed parts, this returns at most 4 MiB.
    """
    parts = [body[name] for name in PROMPT_FIELDS if name in body]
    if Raw not in map(type, parts):
        return write(parts)
    pieces = [piece for each in parts for piece in (b",", *_list_pieces(each))]
    return Spliced([b"[", *pieces[1:], b"]"]).join_prefix(_MAX_COMPARED_BYTES)
