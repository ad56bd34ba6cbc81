"""Gets a prompt's token IDs from a vLLM instance's ``/tokenize``."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any

from kvferry.clock import Clock
from kvferry.errors import PeerUnavailableError
from kvferry.router.api.bulk import offload
from kvferry.router.backends.proxy.bodies import splice
from kvferry.router.backends.proxy.client import Client
from kvferry.router.backends.proxy.raw import Raw, outline
from kvferry.router.backends.vllm.known_prompts import KnownPrompts, Prompt, cut_excerpts, replace_end
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.request.tokens import Tokens, parse_tokens, to_tokens

__all__ = ["NotTokenizedError", "Tokenizer"]

# The time limit grows with the text. vLLM needs about half of this.
_SECONDS_PER_BYTE, _MAX_EXTRA_SECONDS = 2e-6, 10.0
_MIN_KNOWN_BYTES = 16 << 10
_MAX_BYTES, _MAX_TOKENS = 8 << 20, 1 << 21
_TEMPLATE_FIELDS = (
    *("model", "tools", "chat_template", "chat_template_kwargs"),
    *("add_generation_prompt", "continue_final_message", "add_special_tokens"),
)
# These can change the prompt, but /tokenize does not accept them.
_UNTOKENIZABLE_FIELDS = ("documents", "reasoning_effort", "truncate_prompt_tokens")
_TOKENS = b'"tokens":'


class NotTokenizedError(Exception):
    """The router must do without a prompt's tokens. The message is the cause, as a metric label."""


class Tokenizer:
    """Tokenizes the prompts of one router, and of a long conversation only what is new."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._known = KnownPrompts()

    async def tokenize(self, client: Client, body: Mapping[str, Any], headers: Mapping[str, str], seconds: float) -> Tokens:
        """Return a request's token IDs within ``seconds``, or longer for a long text. Raises NotTokenizedError."""
        if obstacle := _find_obstacle(shape := outline(body)):
            raise NotTokenizedError(obstacle)
        if isinstance(shape.get("prompt"), list):
            return await _read_given(body["prompt"])
        name = "messages" if "messages" in body else "prompt"
        fields = {each: body[each] for each in (*_TEMPLATE_FIELDS, name) if each in body}
        if (size := len(splice(fields))) > _MAX_BYTES:
            raise NotTokenizedError("too_long")
        try:
            async with running_timeout(seconds + min(size * _SECONDS_PER_BYTE, _MAX_EXTRA_SECONDS)):
                if type(value := fields.get(name)) is Raw and len(value.text) >= _MIN_KNOWN_BYTES:
                    return await self._tokenize_long(client, headers, fields, name, body.get("cache_salt"))
                tokens = await _fetch(client, headers, fields)
        except TimeoutError:
            raise NotTokenizedError("timeout") from None
        except PeerUnavailableError:
            raise NotTokenizedError("unavailable") from None
        return _require(tokens, "refused")

    async def _tokenize_long(
        self, client: Client, headers: Mapping[str, str], fields: Mapping[str, Any], name: str, salt: object
    ) -> Tokens:
        scope = hashlib.sha256(bytes(splice({**fields, name: salt}))).digest()
        prompt, now = Prompt(scope, bytes(fields[name].text)), self._clock.now()
        if found := self._known.find(prompt, now):
            base, num_common = found
            if num_common == len(prompt.text):
                return base.tokens
            if excerpts := cut_excerpts(base.prompt.text, prompt.text, num_common):
                options = {each: value for each, value in fields.items() if each != "tools"}  # They precede the excerpts.
                old, new = [await _fetch(client, headers, {**options, name: Raw(memoryview(each))}) for each in excerpts]
                if old is not None and new is not None and (tokens := replace_end(base.tokens, old, new)) is not None:
                    self._known.add(prompt, tokens, now, base)
                    return tokens
        whole = _require(await _fetch(client, headers, fields), "refused")
        self._known.add(prompt, whole, now)
        return whole


def _find_obstacle(body: Mapping[str, Any]) -> str | None:
    try:
        contents = [each["content"] for each in body.get("messages", ()) if isinstance(each.get("content"), list)]
        if any(part["type"] != "text" for parts in contents for part in parts):
            return "media"
    except (LookupError, TypeError, AttributeError):
        return "unsupported"
    return "unsupported" if any(map(body.get, _UNTOKENIZABLE_FIELDS)) else None


async def _read_given(prompt: object) -> Tokens:
    if type(prompt) is not Raw:
        return _require(to_tokens(prompt), "unsupported")
    if prompt.num_tokens > _MAX_TOKENS:
        raise NotTokenizedError("too_long")
    return _require(await offload(len(prompt.text), parse_tokens, prompt.text) if prompt.num_tokens else None, "unsupported")


async def _fetch(client: Client, headers: Mapping[str, str], fields: Mapping[str, Any]) -> Tokens | None:
    status, response = await client.fetch("/tokenize", headers, splice(fields))
    if status != 200 or (start := response.find(_TOKENS)) < 0:
        return None
    text = memoryview(response)[start + len(_TOKENS) : response.find(b"]", start) + 1]
    return await offload(len(text), parse_tokens, text)


def _require(tokens: Tokens | None, cause: str) -> Tokens:
    if tokens is None or len(tokens) > _MAX_TOKENS:
        raise NotTokenizedError(cause if tokens is None else "too_long")
    return tokens
