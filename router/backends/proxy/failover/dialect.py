"""Decides which requests can continue exactly when their output so far becomes part of the prompt. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from kvferry.router.payloads.bodies import is_set

_MAX_STOP_CHARS = 256
# The values of request fields that allow a failover. Others need state that a prompt cannot restore, or give several sequences.
_NEUTRAL: dict[str, object] = {
    **dict.fromkeys(("n", "best_of"), 1),
    **dict.fromkeys(("presence_penalty", "frequency_penalty"), 0),
    "echo": False,
    "response_format": {"type": "text"},
}


@dataclass(frozen=True, slots=True)
class Dialect:
    """How one engine's streams behave.

    Attributes:
        paths: The routes whose streams can carry token IDs.
        neutral: Further fields that prevent a failover, unless they are null, empty or have this value.
        omits_ids: The engine omits token ID fields that were not requested, instead of setting them to null.
        holds_back_text: With stop strings, the engine's text lags its tokens. Otherwise it delays both together.
        usage: Constant fields of its ``usage`` object.
        chat_prompt_field: The field that replaces a chat's messages with token IDs, if the body has one.
    """

    paths: tuple[str, ...]
    neutral: Mapping[str, object]
    omits_ids: bool
    holds_back_text: bool
    usage: Mapping[str, int] = field(default_factory=dict)
    chat_prompt_field: str | None = None

    def find_obstacle(self, path: str, body: Mapping[str, Any]) -> str | None:
        """Return why a request cannot fail over, or None if it can. The engine has not validated ``body`` yet."""
        if path not in self.paths or not is_set(body, "stream"):
            return "this route does not stream token IDs"
        for name, neutral in (*_NEUTRAL.items(), *self.neutral.items()):
            if name in body and body[name] not in (None, [], {}, neutral):
                return f"the request sets {name}"
        if body.get("tools") and body.get("tool_choice") != "none":
            return "the request sets tools"
        if body.get("seed") is not None and body.get("temperature") != 0:
            return "the request samples with a seed"
        if isinstance(prompt := body.get("prompt"), list) and len(prompt) > 1 and not isinstance(prompt[0], int):
            return "the request has several prompts"
        if any(len(stop) > _MAX_STOP_CHARS for stop in list_stops(body)):
            return f"a stop string exceeds {_MAX_STOP_CHARS} characters"
        return "the prompt is not plain text" if _has_media(body) else None


def list_stops(body: Mapping[str, Any]) -> list[str]:
    stop = body.get("stop")
    return [each for each in (stop if isinstance(stop, list) else [stop]) if each and isinstance(each, str)]


def _has_media(body: Mapping[str, Any]) -> bool:
    try:
        contents = [each["content"] for each in body.get("messages", ()) if isinstance(each.get("content"), list)]
        return any(not isinstance(part, str) and part.get("type") != "text" for parts in contents for part in parts)
    except (AttributeError, TypeError):
        return True
