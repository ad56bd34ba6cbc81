"""Turns a validated request body into the reference engine's input: model, token IDs and sampling parameters."""

from __future__ import annotations

import secrets
from dataclasses import dataclass

from kvferry.common.protocol.generation import SamplingParams
from kvferry.common.tokenizer import ModelText
from kvferry.errors import ContextLengthError, InvalidRequestError
from kvferry.keys import Namespace
from kvferry.workers.reference.schema import ChatBody, CompletionBody

_DEFAULT_COMPLETION_TOKENS = 16


@dataclass(slots=True)
class Job:
    """A validated and tokenized request. ``num_cached`` is set once the store has been asked for its prompt."""

    namespace: Namespace
    prompt: tuple[int, ...]
    num_cached: int = 0


def prompt_ids(body: ChatBody | CompletionBody, text: ModelText, vocab_size: int, context: int) -> tuple[int, ...]:
    """Tokenize the prompt. Raises InvalidRequestError, or ContextLengthError if no output token fits into ``context``."""
    if isinstance(body, ChatBody):
        field = "messages"
        ids = text.chat_prompt([message.model_dump(exclude_none=True) for message in body.messages], context)
    elif isinstance(body.prompt, str):
        field = "prompt"
        ids = text.completion_prompt(body.prompt, context)
    else:
        field = "prompt"
        ids = body.prompt
    num_ids = min(text.tokens, vocab_size)
    if max(ids) >= num_ids:
        raise InvalidRequestError(
            f"{field}: contains token ID {max(ids)}, but the model's largest ID is {num_ids - 1}", field=field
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
    if requested is None:
        requested = room if chat else min(_DEFAULT_COMPLETION_TOKENS, room)
    default_seed = body.kvferry.seed if body.kvferry else secrets.randbits(63)
    return SamplingParams(
        max_length=prompt_tokens + requested,
        temperature=1.0 if body.temperature is None else body.temperature,
        top_p=1.0 if body.top_p is None else body.top_p,
        top_k=body.top_k or 0,
        seed=default_seed if body.seed is None else body.seed % 2**64,
        stop_token_ids=tuple(body.stop_token_ids or ()),
        ignore_eos=bool(body.ignore_eos),
        top_logprobs=top_logprobs,
    )
