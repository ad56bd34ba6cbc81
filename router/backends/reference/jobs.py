"""Turns a validated request body into the reference engine's input: model, token IDs and sampling parameters."""

from __future__ import annotations

import posixpath
import secrets
from dataclasses import dataclass
from pathlib import PurePosixPath

from kvferry.common.protocol.generation import SamplingParams
from kvferry.errors import ContextLengthError, InvalidRequestError
from kvferry.keys import Namespace
from kvferry.router.backends.reference.schema import ChatBody, CompletionBody
from kvferry.router.backends.reference.tokenizer import ModelText

_DEFAULT_COMPLETION_TOKENS = 16


@dataclass(frozen=True, slots=True)
class Job:
    """A validated and tokenized request. ``arrived`` and ``deadline`` are times on the router's clock."""

    id: str
    model: str
    namespace: Namespace
    prompt: tuple[int, ...]
    sampling: SamplingParams
    stops: tuple[str, ...]
    streams: bool
    arrived: float
    deadline: float


def names_directory(name: str, model_dir: str) -> bool:
    """Return whether ``--model name`` can have resolved to ``model_dir``, as a hub name or as a path.

    The worker's home and working directories are unknown here, so a relative path matches by its trailing components.
    """
    actual = PurePosixPath(posixpath.normpath(model_dir)).parts
    if actual[-3:-1] == ("models--" + name.replace("/", "--"), "snapshots"):
        return True
    typed = tuple(part for part in PurePosixPath(posixpath.normpath(name)).parts if part not in ("..", "~"))
    return not typed or actual[-len(typed) :] == typed


def prompt_ids(body: ChatBody | CompletionBody, text: ModelText, context: int) -> tuple[int, ...]:
    """Tokenize the prompt. Raises InvalidRequestError, or ContextLengthError if no output token fits into ``context``."""
    if isinstance(body, ChatBody):
        field = "messages"
        ids = text.chat_prompt(body.messages, context)
    elif isinstance(body.prompt, str):
        field = "prompt"
        ids = text.completion_prompt(body.prompt, context)
    else:
        field = "prompt"
        ids = body.prompt
        if max(ids) >= text.tokens:
            raise InvalidRequestError(
                f"prompt: contains token ID {max(ids)}, but the model's largest ID is {text.tokens - 1}", field="prompt"
            )
    if len(ids) >= context:
        raise ContextLengthError(
            f"{field}: has {len(ids)} tokens, and the model's maximum context length is {context} tokens, including the output",
            field=field,
        )
    return ids


def sampling(body: ChatBody | CompletionBody, prompt_tokens: int, context: int) -> SamplingParams:
    """Build sampling parameters with OpenAI's defaults. Raises ContextLengthError if the requested output does not fit."""
    room = context - prompt_tokens
    chat = isinstance(body, ChatBody)
    requested = (body.max_completion_tokens or body.max_tokens) if isinstance(body, ChatBody) else body.max_tokens
    if requested is not None and requested > room:
        field = "max_completion_tokens" if isinstance(body, ChatBody) and body.max_completion_tokens else "max_tokens"
        raise ContextLengthError(
            f"{field}: is {requested}, but only {room} tokens remain: the prompt has {prompt_tokens} tokens, "
            f"and the model's maximum context length is {context} tokens",
            field=field,
        )
    top_logprobs = (body.top_logprobs or 0 if body.logprobs else None) if isinstance(body, ChatBody) else body.logprobs
    return SamplingParams(
        temperature=1.0 if body.temperature is None else body.temperature,
        top_p=1.0 if body.top_p is None else body.top_p,
        top_k=body.top_k or 0,
        seed=secrets.randbits(63) if body.seed is None else body.seed % 2**64,
        max_tokens=requested if requested is not None else room if chat else min(_DEFAULT_COMPLETION_TOKENS, room),
        stop_token_ids=tuple(body.stop_token_ids or ()),
        ignore_eos=bool(body.ignore_eos),
        top_logprobs=top_logprobs,
    )
