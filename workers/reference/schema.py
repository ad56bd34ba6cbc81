"""Request bodies that the reference engine accepts, validated field by field.

An OpenAI or vLLM field that would change the response is either implemented or refused by name. Other fields are ignored,
because clients send many that are only metadata.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Annotated, Any, Literal, TypeVar

import msgspec
from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    PlainValidator,
    ValidationError,
    model_validator,
)
from pydantic_core import PydanticCustomError, from_json

from kvferry.common.protocol.generation import Order
from kvferry.errors import InvalidRequestError
from kvferry.keys import Namespace

_MAX_STOPS = 4
_MAX_STOP_CHARACTERS = 1024
_MAX_TOKEN = 2**31 - 1
_MAX_LOGPROBS = 20

# Fields that the reference engine does not implement, each with the values besides null at which it has no effect.
_UNSUPPORTED: dict[str, tuple[object, ...]] = {
    **dict.fromkeys(("presence_penalty", "frequency_penalty", "min_p", "min_tokens", "routed_experts_prompt_start"), (0,)),
    **dict.fromkeys(("repetition_penalty", "length_penalty", "best_of"), (1,)),
    **dict.fromkeys(("echo", "use_beam_search", "include_stop_str_in_output", "continue_final_message"), (False,)),
    **dict.fromkeys(("return_tokens_as_token_ids", "return_token_offsets", "return_prompt_text", "watermarking"), (False,)),
    **dict.fromkeys(("skip_special_tokens", "spaces_between_special_tokens"), (True,)),
    **dict.fromkeys(("add_generation_prompt", "include_reasoning"), (True,)),
    **dict.fromkeys(("tools", "functions", "documents", "bad_words", "logprob_token_ids", "logits_processors"), ([],)),
    **dict.fromkeys(("logit_bias", "structured_outputs", "chat_template_kwargs", "vllm_xargs", "repetition_detection"), ({},)),
    **dict.fromkeys(("kv_transfer_params", "ec_transfer_params"), ({},)),
    **dict.fromkeys(("guided_json", "guided_regex", "guided_choice", "guided_grammar", "structural_tag"), ()),
    **dict.fromkeys(("allowed_token_ids", "prompt_logprobs", "prompt_embeds", "truncate_prompt_tokens", "chat_template"), ()),
    **dict.fromkeys(("reasoning_effort", "audio", "web_search_options"), ()),
    **dict.fromkeys(("tool_choice", "function_call"), ("none", "auto")),
    "thinking_token_budget": (-1,),
    "response_format": ({"type": "text"},),
    "modalities": (["text"],),
    "verbosity": ("medium",),
    "suffix": ("",),
}
_UNSUPPORTED_IN_MESSAGE: dict[str, tuple[object, ...]] = dict.fromkeys(("tool_calls", "function_call", "audio", "tools"), ([],))


def _invalid(message: str) -> PydanticCustomError:
    return PydanticCustomError("value_error", "{message}", {"message": message})


def _invalid_field(field: str, message: str) -> PydanticCustomError:
    """Build an error for a model validator, which must name the offending field itself."""
    return PydanticCustomError("value_error", "{message}", {"message": message, "field": field})


def _refuse_unsupported(model: BaseModel, neutral: Mapping[str, tuple[object, ...]]) -> None:
    for name, value in model:
        if value is not None and name in neutral and value not in neutral[name]:
            raise _invalid_field(name, "is not supported by the reference engine; omit it, or serve the model with vLLM")


def _read_stop(value: Any) -> tuple[str, ...]:
    stops = [] if value is None else [value] if isinstance(value, str) else value
    if not isinstance(stops, list) or not all(isinstance(stop, str) for stop in stops):
        raise _invalid(f"must be a string or an array of at most {_MAX_STOPS} strings")
    if len(stops) > _MAX_STOPS:
        raise _invalid(f"must have at most {_MAX_STOPS} strings, got {len(stops)}")
    if not all(0 < len(stop) <= _MAX_STOP_CHARACTERS for stop in stops):
        raise _invalid(f"each stop string must have 1 to {_MAX_STOP_CHARACTERS} characters")
    return tuple(stops)


def _read_prompt(value: Any) -> str | tuple[int, ...]:
    if isinstance(value, list) and len(value) == 1 and isinstance(value[0], (str, list)):
        value = value[0]  # a batch of one
    if isinstance(value, str) and value:
        return value
    if isinstance(value, list) and value and all(type(item) is int for item in value):
        if not all(0 <= item <= _MAX_TOKEN for item in value):
            raise _invalid("contains a number that is not a valid token ID")
        return tuple(value)
    if value in ("", []):
        raise _invalid("must not be empty")
    if isinstance(value, list) and all(isinstance(item, (str, list)) for item in value):
        raise _invalid("must be one prompt: a string or an array of token ids; send a request for each prompt")
    raise _invalid("must be a string or an array of token ids")


def _read_content(value: Any) -> str:
    """Return the text of a message whose content is a string or a list of text parts."""
    if isinstance(value, str):
        return value
    if not isinstance(value, list):
        raise _invalid("must be a string or an array of text parts")
    for index, part in enumerate(value):
        if not isinstance(part, dict) or part.get("type") != "text":
            raise _invalid(f'part {index} must be an object of type "text"; no other kind is supported')
        if not isinstance(part.get("text"), str):
            raise _invalid(f"part {index} must have a string in its field text")
    return "".join(part["text"] for part in value)


def _refuse_empty(value: Any) -> Any:
    if value == []:
        raise _invalid("must not be empty")
    return value


def _unlimited_is_zero(value: int) -> int:
    return max(value, 0)


def _null_is_false(value: Any) -> Any:
    """Treat null as the default, as OpenAI clients expect."""
    return False if value is None else value


_Flag = Annotated[bool, BeforeValidator(_null_is_false)]
_Tokens = Annotated[int, Field(ge=1, le=_MAX_TOKEN)]


class StreamOptions(BaseModel):
    model_config = ConfigDict(strict=True, frozen=True, extra="allow")

    include_usage: _Flag = False

    @model_validator(mode="after")
    def _check(self) -> StreamOptions:
        _refuse_unsupported(self, {"continuous_usage_stats": (False,)})
        return self


class Message(BaseModel):
    """A chat message. Additional fields such as ``name`` are passed to the chat template."""

    model_config = ConfigDict(strict=True, frozen=True, extra="allow")

    role: Annotated[
        Literal["system", "developer", "user", "assistant"], AfterValidator(lambda role: role.replace("developer", "system"))
    ]
    content: Annotated[str, BeforeValidator(_read_content)]

    @model_validator(mode="after")
    def _check(self) -> Message:
        _refuse_unsupported(self, _UNSUPPORTED_IN_MESSAGE)
        return self


class _Body(BaseModel):
    """Fields common to both endpoints."""

    model_config = ConfigDict(strict=True, frozen=True, allow_inf_nan=False, extra="allow")

    model: Annotated[str, Field(min_length=1, max_length=512)]
    stream: _Flag = False
    stream_options: StreamOptions | None = None
    n: int | None = None
    max_tokens: _Tokens | None = None
    temperature: Annotated[float, Field(ge=0, le=2)] | None = None
    top_p: Annotated[float, Field(gt=0, le=1)] | None = None
    top_k: Annotated[int, Field(ge=-1, le=_MAX_TOKEN), AfterValidator(_unlimited_is_zero)] | None = None
    seed: Annotated[int, Field(ge=-(2**63), le=2**63 - 1)] | None = None
    stop: Annotated[tuple[str, ...], PlainValidator(_read_stop)] = ()
    stop_token_ids: Annotated[list[Annotated[int, Field(ge=0, le=_MAX_TOKEN)]], Field(max_length=1024)] | None = None
    ignore_eos: bool | None = None
    return_token_ids: _Flag = False
    user: str | None = None
    kvferry: Annotated[Order | None, PlainValidator(lambda value: msgspec.convert(value, Order))] = None
    cache_salt: str | None = None
    presence_penalty: float | None = None
    frequency_penalty: float | None = None
    logit_bias: dict[str, float] | None = None

    @property
    def namespace(self) -> Namespace:
        """The tenant and its salt, which the router has combined in ``cache_salt``."""
        return Namespace(self.cache_salt or "")

    @model_validator(mode="after")
    def _check(self) -> _Body:
        if self.n not in (None, 1):
            raise _invalid_field("n", "must be 1: the reference engine generates one choice per request")
        if self.stream_options is not None and not self.stream:
            raise _invalid_field("stream_options", "may only be set together with stream: true")
        _refuse_unsupported(self, _UNSUPPORTED)
        return self


class ChatBody(_Body):
    """``POST /v1/chat/completions``"""

    messages: Annotated[list[Message], BeforeValidator(_refuse_empty)]
    max_completion_tokens: _Tokens | None = None
    logprobs: bool | None = None
    top_logprobs: Annotated[int, Field(ge=0, le=_MAX_LOGPROBS)] | None = None
    tools: Any = None
    functions: Any = None
    response_format: Any = None

    @model_validator(mode="after")
    def _check_chat(self) -> ChatBody:
        if self.top_logprobs and not self.logprobs:
            raise _invalid_field("top_logprobs", "needs logprobs: true")
        if None not in (self.max_tokens, self.max_completion_tokens) and self.max_tokens != self.max_completion_tokens:
            raise _invalid_field("max_tokens", "contradicts max_completion_tokens; set one of them")
        _refuse_unsupported(self, {"add_special_tokens": (False,)})
        return self


class CompletionBody(_Body):
    """``POST /v1/completions``"""

    prompt: Annotated[str | tuple[int, ...], PlainValidator(_read_prompt)]
    logprobs: Annotated[int, Field(ge=0, le=_MAX_LOGPROBS)] | None = None
    best_of: int | None = None
    echo: bool | None = None
    suffix: str | None = None

    @model_validator(mode="after")
    def _check_completion(self) -> CompletionBody:
        _refuse_unsupported(self, {"add_special_tokens": (True,)})
        return self


B = TypeVar("B", bound=BaseModel)


def parse_body(cls: type[B], body: bytes) -> B:
    """Parse and validate a JSON body. Raises InvalidRequestError that names the first invalid field."""
    try:
        return cls.model_validate_json(body)
    except ValidationError as error:
        raise _refusal(error) from error


def parse_either(body: bytes) -> ChatBody | CompletionBody:
    """As :func:`parse_body`, for a route that takes a chat or a completion."""
    with contextlib.suppress(ValueError, TypeError):  # parse_body reports malformed bodies.
        if "messages" in from_json(body):
            return parse_body(ChatBody, body)
    return parse_body(CompletionBody, body)


def _refusal(error: ValidationError) -> InvalidRequestError:
    first = error.errors(include_url=False, include_input=False)[0]
    context = first.get("ctx", {})
    if first["type"] == "json_invalid":
        return InvalidRequestError("the body is not valid JSON", why=str(context.get("error", "")))
    field = _dotted((*first["loc"], context["field"]) if "field" in context else first["loc"])
    if not field:
        return InvalidRequestError("the body must be a JSON object", why=first["msg"])
    message = "is required" if first["type"] == "missing" else first["msg"]
    return InvalidRequestError(f"{field}: {message}", field=field)


def _dotted(location: tuple[int | str, ...]) -> str:
    """Format ("messages", 0, "content") as ``messages[0].content``."""
    text = ""
    for part in location:
        text += f"[{part}]" if isinstance(part, int) else f".{part}" if text else part
    return text
