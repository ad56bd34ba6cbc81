"""Gets the token IDs of a request's prompt from an instance, on any API."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from kvferry.clock import Clock
from kvferry.errors import PeerUnavailableError
from kvferry.router.api.bulk import offload
from kvferry.router.backends.proxy.client import Client
from kvferry.router.backends.proxy.prefixes.known_prompts import KnownPrompts, Prompt, cut_excerpts, replace_end
from kvferry.router.backends.proxy.prefixes.next_turns import NextTurn, describe_turn
from kvferry.router.backends.proxy.prefixes.prompt_fields import CONTENT_FIELDS, has_media, hash_scope, shorten_preamble
from kvferry.router.backends.proxy.prefixes.renderers import Renderer, TokenizeRenderer
from kvferry.router.fleet.instances import VLLM
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.payloads.bodies import splice, write
from kvferry.router.payloads.raw import Raw, outline
from kvferry.router.request.tokens import Tokens, parse_tokens, to_tokens

# The time limit grows with the text. vLLM needs about half of this.
_SECONDS_PER_BYTE = 2e-6
_MAX_EXTRA_SECONDS = 10.0
_MIN_KNOWN_BYTES = 16 << 10
_MAX_BYTES = 8 << 20
_MAX_TOKENS = 1 << 21
# The lookups of a whole burst would delay the requests that an API server is already serving.
_MAX_LOOKUPS_PER_INSTANCE = 32


class NotTokenizedError(Exception):
    """The router must do without a prompt's tokens. The message is the cause, as a metric label."""


class Tokenizer:
    """Tokenizes the prompts of one router, and of a long conversation only what is new."""

    def __init__(self, clock: Clock, engine: str = VLLM) -> None:
        self._engine = engine
        self._clock = clock
        self._known = KnownPrompts()
        self._num_lookups = Counter[Client]()

    def forget_prompts(self) -> None:
        self._known.clear()

    async def tokenize(
        self,
        client: Client,
        body: Mapping[str, Any],
        headers: Mapping[str, str],
        seconds: float,
        *,
        path: str = "",
        has_plugin: bool = False,
    ) -> Tokens:
        """Return a request's token IDs within ``seconds``, or longer for a long text. Raises NotTokenizedError.

        Args:
            path: The request's API. The default is chat or completions, whichever the body fits.
            has_plugin: The instance serves :mod:`kvferry.common.protocol.rendering`.
        """
        path = path or _guess_path(body)
        name = CONTENT_FIELDS[path]
        shape = outline(body)
        if has_media(shape):
            raise NotTokenizedError("media")
        content = shape.get(name)
        is_truncated = body.get("truncate_prompt_tokens") is not None
        has_ids = isinstance(content, list) and bool(content) and isinstance(content[0], int)
        if name == "token_ids" or (has_ids and not is_truncated):
            return await _read_given(body.get(name))
        renderer = (Renderer if has_plugin else TokenizeRenderer)(client, path, headers)
        if not renderer.supports(body):
            raise NotTokenizedError("unsupported")
        if (size := len(splice(body))) > _MAX_BYTES:
            raise NotTokenizedError("too_long")
        if self._num_lookups[client] >= _MAX_LOOKUPS_PER_INSTANCE:
            raise NotTokenizedError("busy")
        self._num_lookups[client] += 1
        try:
            async with running_timeout(seconds + min(size * _SECONDS_PER_BYTE, _MAX_EXTRA_SECONDS)):
                if size >= _MIN_KNOWN_BYTES and not is_truncated:
                    return await self._tokenize_long(renderer, body, size)
                return await _render_whole(renderer, body)
        except TimeoutError:
            raise NotTokenizedError("timeout") from None
        except PeerUnavailableError:
            raise NotTokenizedError("unavailable") from None
        finally:
            self._num_lookups[client] -= 1
            if not self._num_lookups[client]:
                del self._num_lookups[client]

    def recall(self, body: Mapping[str, Any], path: str) -> NextTurn | None:
        """Return what is known of a prompt without asking an instance, if it is the next turn of a long conversation."""
        if self._known.is_empty or body.get("truncate_prompt_tokens") is not None:
            return None
        if not _MIN_KNOWN_BYTES <= len(splice(body)) <= _MAX_BYTES:
            return None
        prompt = _read_prompt(body, path or _guess_path(body), self._engine)
        found = self._known.find(prompt, self._clock.now())
        if found is None:
            return None
        base, num_common = found
        return describe_turn(base, prompt.text, num_common, self._clock.now())

    def confirm(self, tokens: Tokens, num_cached: int) -> None:
        """Record that an engine has cached the first ``num_cached`` of the tokens that :meth:`tokenize` returned."""
        self._known.confirm(tokens, num_cached, self._clock.now())

    async def _tokenize_long(self, renderer: Renderer, body: Mapping[str, Any], size: int) -> Tokens:
        name = CONTENT_FIELDS[renderer.path]
        prompt = _read_prompt(body, renderer.path, self._engine)
        text = prompt.text
        now = self._clock.now()
        if found := self._known.find(prompt, now):
            base, num_common = found
            if num_common == len(text):
                return base.tokens
            short = shorten_preamble(body)
            excerpts = cut_excerpts(base.prompt.text, text, num_common, num_omitted_bytes=size - len(splice(short)))
            requests = [{**short, name: Raw(memoryview(each))} for each in excerpts or ()]
            if requests and (rendered := await renderer.render(*requests)):
                old, new = rendered
                tokens = replace_end(base.tokens, old, new, num_replaced_bytes=len(base.prompt.text) - num_common)
                if tokens is not None:
                    self._known.add(prompt, tokens, now, base)
                    return tokens
        whole = await _render_whole(renderer, body)
        self._known.add(prompt, whole, now)
        return whole


def _guess_path(body: Mapping[str, Any]) -> str:
    return "/v1/chat/completions" if "messages" in body else "/v1/completions"


def _read_prompt(body: Mapping[str, Any], path: str, engine: str) -> Prompt:
    content = body.get(CONTENT_FIELDS[path])
    text = bytes(content.text) if type(content) is Raw else write(content)
    return Prompt(hash_scope(path, body, engine), text)


async def _render_whole(renderer: Renderer, body: Mapping[str, Any]) -> Tokens:
    rendered = await renderer.render(body)
    return _require(rendered[0] if rendered else None, "refused")


async def _read_given(prompt: object) -> Tokens:
    if type(prompt) is not Raw:
        return _require(to_tokens(prompt), "unsupported")
    if prompt.num_tokens > _MAX_TOKENS:
        raise NotTokenizedError("too_long")
    return _require(await offload(len(prompt.text), parse_tokens, prompt.text) if prompt.num_tokens else None, "unsupported")


def _require(tokens: Tokens | None, cause: str) -> Tokens:
    if tokens is None or len(tokens) > _MAX_TOKENS:
        raise NotTokenizedError(cause if tokens is None else "too_long")
    return tokens
