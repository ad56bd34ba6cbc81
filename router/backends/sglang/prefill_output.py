"""Takes from a prefill instance's response what only that instance computes, or the answer to an aborted request. Pure."""

from __future__ import annotations

import base64
import contextlib
import re
from collections.abc import Mapping
from typing import Any

from kvferry.router.backends.sglang.bodies import DECODE_ONLY_FIELDS
from kvferry.router.backends.sglang.token_outputs import HIDDEN_STATES, make_refusal
from kvferry.router.payloads.bodies import edit_events, is_set, parse, write

_DONE = b"data: [DONE]\n\n"
_MALFORMED = (ValueError, LookupError, TypeError, AttributeError)
_IDENTITY = ("id", "object", "created", "model")
# Quotes inside JSON strings are escaped, so generated text cannot match.
_CLOSING = re.compile(rb'^data: \[DONE\]|"choices":\[\],"usage":\{')  # The events that follow all output of a stream.
_ABORTED = re.compile(rb'"finish_reason": ?(?:"abort"|\{"type": ?"abort")')
_HAS_TOKENS = re.compile(rb'"completion_tokens": ?[1-9]|"(?:text|content)": ?"[^"]')


def is_needed(body: Mapping[str, Any]) -> bool:
    """Return whether a request asks for details that may concern the prompt or the first token."""
    details = (value for name, value in body.items() if name.startswith("return_") and name not in DECODE_ONLY_FIELDS)
    return any(details) or bool(is_set(body, "echo") and body.get("logprobs"))


class PrefillOutput:
    """Completes the decode instance's output with the prefill instance's ``response``.

    If the first token is also the last, the decode instance runs no forward pass. It then has no routed experts, so the prompt's
    are all. Nor has it a hidden state, and merging raises InvalidRequestError if the request asks for the last one.

    Args:
        echoes: The request's ``echo``.
        hidden_mode: The request's ``return_hidden_states``, if it is set.
    """

    def __init__(self, response: bytes, *, echoes: bool, hidden_mode: object = None) -> None:
        self._source = parse(response)
        self._echoes = echoes
        self._echoed: set[int] = set()
        self._hidden_mode = hidden_mode
        self._lacks_hidden_state: set[int] = set()  # The finished choices, by index.
        self._is_aborted = self._has_experts = False
        self._identity: dict[str, Any] = {}  # What all events of an OpenAI stream have in common.

    def merge_body(self, raw: bytes) -> bytes:
        with contextlib.suppress(*_MALFORMED):
            body = parse(raw)
            for index, each in enumerate(body if isinstance(body, list) else [body]):
                self._merge(each, index, is_whole=True)
            raw = write(body)
        self._check_hidden_states()
        return raw

    def merge_events(self, events: bytes) -> bytes:
        return b"\n\n".join(map(self._merge_event, events.split(b"\n\n")))

    def _merge_event(self, event: bytes) -> bytes:
        event = edit_events(event, lambda body: self._merge(body, body.get("index", 0), is_whole=False))
        if not _CLOSING.search(event):
            return event
        self._check_hidden_states()
        if self._has_experts or self._is_aborted or not self._identity:
            return event
        self._has_experts = True
        rows = (self._source.get("sglext") or {}).get("routed_experts")
        added: dict[str, Any] = self._identity | {"choices": [], "usage": None, "sglext": {"routed_experts": rows}}
        return b"data: %b\n\n%b" % (write(added), event) if rows else event

    def _merge(self, target: dict[str, Any], index: int, *, is_whole: bool) -> None:
        source = self._source[index] if isinstance(self._source, list) else self._source
        self._is_aborted |= "error" in target
        if "meta_info" in target:
            _merge_details(source["meta_info"], target["meta_info"], is_last=bool(target["meta_info"].get("finish_reason")))
        if "choices" in target:
            self._identity = self._identity or {name: target[name] for name in _IDENTITY if name in target}
        for choice in target.get("choices", ()):
            self._merge_choice(source["choices"][choice["index"]], choice, is_whole=is_whole)
        if source.get("sglext") and (is_whole or target.get("sglext")):
            self._merge_extension(source["sglext"], target, is_whole=is_whole)

    def _merge_extension(self, source: Mapping[str, Any], target: dict[str, Any], *, is_whole: bool) -> None:
        """Complete ``sglext``. In a stream, the routed experts belong in the first event that has this field."""
        own = target.get("sglext") or {}
        if not is_whole:
            source = {name: value for name, value in source.items() if name == "routed_experts" and not self._has_experts}
        _merge_details(source, own, is_last=not self._is_aborted)
        self._has_experts = True
        if own:
            target["sglext"] = own

    def _check_hidden_states(self) -> None:
        if self._lacks_hidden_state:
            raise make_refusal(HIDDEN_STATES, "the output has one token, and a prefill instance does not return its state")

    def _merge_choice(self, source: Mapping[str, Any], target: dict[str, Any], *, is_whole: bool) -> None:
        self._is_aborted |= target.get("finish_reason") == "abort"
        if (target.get("delta") or target).get("hidden_states"):  # A stream sends it after the finish reason.
            self._lacks_hidden_state.discard(target["index"])
        elif self._hidden_mode == "last" and target.get("finish_reason") not in (None, "abort"):
            self._lacks_hidden_state.add(target["index"])
        elif self._hidden_mode and is_whole:
            target["hidden_states"] = []  # SGLang's value for one token.
        if target.get("meta_info"):
            _merge_details(source["meta_info"], target["meta_info"], is_last=True)
        if self._echoes and "text" in target and target.get("logprobs") and target["index"] not in self._echoed:
            self._echoed.add(target["index"])
            for name, values in source["logprobs"].items():  # They end with the first output token, which decode repeats.
                if isinstance(values, list):
                    target["logprobs"][name] = values[:-1] + target["logprobs"][name]


def _merge_details(source: Mapping[str, Any], target: dict[str, Any], *, is_last: bool) -> None:
    """Take the prompt's details and whatever the decode instance lacks, whether or not the router knows the field."""
    was_aborted = isinstance(reason := target.get("finish_reason"), dict) and reason.get("type") == "abort"
    for name, value in source.items():
        own = target.get(name)
        if name == "routed_experts" and was_aborted and not own:  # SGLang has dropped the output's rows.
            continue
        if name == "routed_experts" and own is not None:  # Base64 rows, one per token. Each instance has its own tokens'.
            target[name] = base64.b64encode(base64.b64decode(value) + base64.b64decode(own)).decode()
        # Floats are the prefill instance's timings, which are not copied.
        elif name.startswith("input_") or (own is None and is_last and not isinstance(value, float)):
            target[name] = value
        elif name.startswith("output_") and isinstance(own, list) and value and own[:1] in ([None], [[]]):
            own[0] = value[0]  # A placeholder for the first token, which the prefill instance sampled.
    if target.get("completion_tokens") == 0 and target.get("output_token_logprobs"):  # Prefill samples even if none is wanted.
        target |= {"output_token_logprobs": [], "output_token_logprobs_length": 0}


def is_aborted(path: str, response: bytes) -> bool:
    """Return whether the prefill instance's successful response says that the request was aborted there."""
    with contextlib.suppress(*_MALFORMED):
        if path == "/v1/responses":
            return bool(parse(response)["status"] in ("failed", "cancelled"))
        if path == "/v1/messages":  # It reports an abort as the end of a turn.
            return bool(parse(response)["usage"]["output_tokens"] == 0)
    return _ABORTED.search(response) is not None


def is_aborted_early(output: bytes) -> bool:
    """Return whether the decode instance's first output ends a request that was aborted before it had a token."""
    return _ABORTED.search(output) is not None and _HAS_TOKENS.search(output) is None


def build_aborted(path: str, request: Mapping[str, Any], response: bytes) -> bytes:
    """Return the body or the whole stream that tells the client of an abort, from the prefill instance's response."""
    body = parse(response)
    if path == "/v1/responses":
        body |= {"status": "failed", "error": body.get("error") or {"code": "server_error", "message": "Generation aborted"}}
        events = [("response.created", body | {"status": "in_progress", "error": None, "output": []}), ("response.failed", body)]
        stream = b"".join(
            b"event: %b\ndata: %b\n\n" % (name.encode(), write({"type": name, "sequence_number": number, "response": each}))
            for number, (name, each) in enumerate(events)
        )
    else:
        chunks = _abort_generation(body) if path == "/generate" else _abort_choices(body, request)
        stream = b"".join(b"data: %b\n\n" % write(each) for each in chunks) + _DONE
    return stream if is_set(request, "stream") else write(body)


def _abort_generation(body: Any) -> list[Any]:
    """Mark every prompt of a batch as aborted, including those that had their first token, and return the stream's chunks."""
    for each in body if isinstance(body, list) else [body]:
        if (each["meta_info"].get("finish_reason") or {}).get("type") != "abort":
            each["meta_info"]["finish_reason"] = {"type": "abort", "message": "Aborted"}
    return [each | {"index": index} for index, each in enumerate(body)] if isinstance(body, list) else [body]


def _abort_choices(body: dict[str, Any], request: Mapping[str, Any]) -> list[Any]:
    """Mark every choice as aborted, and return the stream's chunks."""
    identity = {name: body[name] for name in _IDENTITY}
    if identity["object"] == "chat.completion":
        identity["object"] = "chat.completion.chunk"
    chunks = []
    for choice in body["choices"]:
        choice["finish_reason"] = "abort"
        chunks.append(identity | {"choices": [{"delta" if name == "message" else name: each for name, each in choice.items()}]})
    if is_set(request.get("stream_options") or {}, "include_usage"):
        chunks.append(identity | {"choices": [], "usage": body["usage"]})
    return chunks
