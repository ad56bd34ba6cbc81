"""The calls that have an instance turn requests into prompt tokens without running them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np

from kvferry.common.protocol.rendering import RENDER_PATH
from kvferry.router.api.bulk import offload
from kvferry.router.backends.proxy.client import Client
from kvferry.router.payloads.bodies import splice
from kvferry.router.request.tokens import Tokens, parse_tokens

_TOKENIZE_PATHS = ("/v1/completions", "/v1/chat/completions")
_TOKENIZE_FIELDS = (
    *("model", "tools", "chat_template", "chat_template_kwargs"),
    *("add_generation_prompt", "continue_final_message", "add_special_tokens", "messages", "prompt"),
)
# These can change the prompt, but /tokenize does not accept them.
_UNTOKENIZABLE_FIELDS = ("documents", "reasoning_effort", "truncate_prompt_tokens")
_TOKENS = b'"tokens":'

_decode_prompts = msgspec.msgpack.Decoder(list[bytes]).decode


@dataclass(frozen=True, slots=True)
class Renderer:
    """Renders requests to the API at ``path`` with kvferry's plug-in, which runs that API's own code."""

    client: Client
    path: str
    headers: Mapping[str, str]

    def supports(self, body: Mapping[str, Any]) -> bool:
        return True

    async def render(self, *bodies: Mapping[str, Any]) -> list[Tokens] | None:
        """Return the prompt of each request, or None if the instance refuses any. Raises PeerUnavailableError."""
        array = b"[%b]" % b",".join(bytes(splice(each)) for each in bodies)
        status, response = await self.client.fetch(f"{RENDER_PATH}?path={self.path}", self.headers, array)
        if status != 200:
            return None
        try:
            prompts = [np.frombuffer(each, np.uint32) for each in _decode_prompts(response) if each]
        except (msgspec.DecodeError, ValueError):
            return None
        return prompts if len(prompts) == len(bodies) else None


class TokenizeRenderer(Renderer):
    """Uses the engine's ``/tokenize``, for an instance without the plug-in. It knows only plain completions and chats."""

    def supports(self, body: Mapping[str, Any]) -> bool:
        return self.path in _TOKENIZE_PATHS and not any(map(body.get, _UNTOKENIZABLE_FIELDS))

    async def render(self, *bodies: Mapping[str, Any]) -> list[Tokens] | None:
        prompts = []
        for body in bodies:
            tokens = await self._tokenize(body)
            if tokens is None:
                return None
            prompts.append(tokens)
        return prompts

    async def _tokenize(self, body: Mapping[str, Any]) -> Tokens | None:
        fields = {name: body[name] for name in _TOKENIZE_FIELDS if name in body}
        status, response = await self.client.fetch("/tokenize", self.headers, splice(fields))
        if status != 200 or (start := response.find(_TOKENS)) < 0:
            return None
        text = memoryview(response)[start + len(_TOKENS) : response.find(b"]", start) + 1]
        return await offload(len(text), parse_tokens, text)
