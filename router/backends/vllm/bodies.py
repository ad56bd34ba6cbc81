"""Builds the prefill and decode request bodies, in the ``kv_transfer_params`` protocol of vLLM's NixlConnector. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from kvferry.router.backends.proxy.failover.dialect import Dialect
from kvferry.router.backends.proxy.usage import find_usage
from kvferry.router.payloads.bodies import is_set, parse, splice, write
from kvferry.router.payloads.raw import Raw, outline
from kvferry.router.payloads.spliced import Outgoing
from kvferry.types import RequestId

DIALECT = Dialect(
    paths=("/v1/completions", "/v1/chat/completions"),
    neutral={
        **dict.fromkeys(("structured_outputs", "bad_words", "repetition_detection", "thinking_token_budget")),
        **dict.fromkeys(("prompt_embeds", "suffix", "vllm_xargs")),
        **dict.fromkeys(("use_beam_search", "watermarking"), False),
        **dict.fromkeys(("include_reasoning", "spaces_between_special_tokens"), True),
    },
    omits_ids=False,
    holds_back_text=True,
)

_SERVER_TOOL = re.compile(rb'"type":"(?:web_search|code_interpreter|container|mcp)')

_PREFILL_PARAMS = {
    "do_remote_decode": True,
    "do_remote_prefill": False,
    "remote_engine_id": None,
    "remote_block_ids": None,
    "remote_host": None,
    "remote_port": None,
}
RESPONSE_FIELDS = frozenset(
    {"stream_options", "echo", "include", "enable_response_messages", "output_mode"}
    | {"return_token_ids", "return_token_offsets", "return_prompt_text"}
)
"""The fields that change only what a response shows. Most make it repeat the prompt."""
_LOGPROB_FIELDS = frozenset({"logprobs", "top_logprobs", "logprob_token_ids"})
# vLLM refuses a minimum for one token, a grammar would delay it, and a seed that crashes the sampler would cost both instances.
# All samples of a prompt have the same KV.
_NOT_FOR_ONE_TOKEN = RESPONSE_FIELDS | _LOGPROB_FIELDS | {"min_tokens", "structured_outputs", "seed", "n"}
# All that `find_aggregation_reason` looks for.
_AGGREGATION_FIELDS = frozenset(
    {"sampling_params", "prompt", "prompt_embeds", "n", "best_of", "use_beam_search"}
    | {"echo", "prompt_logprobs", "prompt_logprob_token_ids", "background", "previous_response_id"}
)


def is_transfer_field(name: str) -> bool:
    """Return whether a field instructs a connector, as ``kv_transfer_params`` and ``ec_transfer_params`` do."""
    return name.lower().replace("-", "_").endswith("transfer_params")


def drop_transfer_params(body: dict[str, Any]) -> None:
    """Remove every connector's parameters, because a client's could name another request's KV or a host to connect to."""
    for holder, name in find_transfer_fields(body):
        del holder[name]


def find_transfer_fields(body: dict[str, Any]) -> list[tuple[dict[str, Any], str]]:
    """Return the object that holds each connector's parameters, and their name in it.

    vLLM reads them from the body and from its bags of extra arguments. Elsewhere, as in a tool's schema, they are only data.
    """
    if "params" not in (names := "".join(body).lower()) and "args" not in names:
        return []
    holders = (body, _get_sampling(body))
    bags = [value for each in holders for name, value in each.items() if name.endswith("args") and not name.endswith("kwargs")]
    found = []
    for fields in (*holders, *bags):
        if isinstance(fields, dict):
            found += [(fields, name) for name in fields if is_transfer_field(name)]
    return found


def get_prompt_ids(body: Mapping[str, Any]) -> Any:
    """Return the unchecked token IDs with which the client replaces its conversation, or None."""
    params = body.get("kv_transfer_params")
    return params.get("prompt_token_ids") if isinstance(params, dict) else None


def has_several_prompts(body: Mapping[str, Any], *, splits_samples: bool = False) -> bool:
    """Return whether the request runs several sequences. A prefill response names one hand-off, which is consumed once.

    ``splits_samples`` means that the decode instance shares it among the ``n`` samples of a prompt.
    """
    prompt = outline(body).get("prompt")
    batch = isinstance(prompt, list) and len(prompt) > 1 and not isinstance(prompt[0], int)
    several = any(body.get(field) not in (None, 1) for field in (("best_of",) if splits_samples else ("n", "best_of")))
    return batch or several or is_set(body, "use_beam_search") or body.get("prompt_embeds") is not None


def find_aggregation_reason(body: Mapping[str, Any], *, splits_samples: bool = False) -> str | None:
    """Return why a single instance must serve the request, as a metric label, or None if the request can be split."""
    if _AGGREGATION_FIELDS.isdisjoint(body):
        return None
    if (sampling := _get_sampling(body)) and (reason := find_aggregation_reason(sampling, splits_samples=splits_samples)):
        return reason
    if has_several_prompts(body, splits_samples=splits_samples):
        return "several_prompts"
    # vLLM ignores cached KV when it computes prompt logprobs. echo implies them, in a chat even without logprobs.
    echoes_logprobs = is_set(body, "echo") and ("messages" in body or body.get("logprobs") is not None)
    if echoes_logprobs or body.get("prompt_logprobs") is not None or body.get("prompt_logprob_token_ids") is not None:
        return "prompt_logprobs"
    return "stateful" if is_set(body, "background") or body.get("previous_response_id") else None


def may_use_server_state(body: Mapping[str, Any]) -> bool:
    """Return whether a request to the Responses API lets the server store its response, or call tools itself."""
    if body.get("store") is None or is_set(body, "store"):
        return True
    tools = body.get("tools")
    return _SERVER_TOOL.search(tools.text if isinstance(tools, Raw) else write(tools)) is not None


def for_prefill(body: Mapping[str, Any], named: Mapping[str, Any] | None = None, **params: Any) -> Outgoing:
    """Build a one-token request that keeps its KV. ``named`` holds the transfer's parameters if the router has named it."""
    common = {key: named[key] for key in ("transfer_id", "is_sequential") if key in named} if named else {}
    return splice({**limit_to_one_token(body), "kv_transfer_params": {**_PREFILL_PARAMS, **common, **params}})


def limit_to_one_token(body: Mapping[str, Any]) -> dict[str, Any]:
    """Return the client's fields as the prefill instance receives them."""
    rest = {name: value for name, value in body.items() if name not in _NOT_FOR_ONE_TOKEN}
    limits = {"max_tokens": 1, "max_completion_tokens": 1} if "messages" in body else {"max_tokens": 1}
    if "input" in body:  # The Responses API.
        limits |= {"max_output_tokens": 1, "store": False}
    if "return_prompt_text" in body and get_prompt_ids(body) is not None:  # It decides whether vLLM uses the IDs.
        rest["return_prompt_text"] = body["return_prompt_text"]
    choice = body.get("tool_choice")
    if isinstance(choice, dict) and choice.get("type") == "tool":
        # The Messages API fails unless a forced tool's arguments are complete JSON or empty. This changes only the text.
        rest["stop_sequences"] = ["{"]
    if isinstance(sampling := body.get("sampling_params"), dict):
        rest["sampling_params"] = {name: value for name, value in sampling.items() if name not in _NOT_FOR_ONE_TOKEN}
        rest["sampling_params"]["max_tokens"] = 1
    return {**rest, **limits, "stream": False}


def read_prefill(answer: bytes) -> tuple[dict[str, Any], dict[str, Any] | None]:
    """Return a prefill response's ``kv_transfer_params``, which are empty if the instance kept no KV, and its usage."""
    try:
        body = parse(answer)
        params = body.get("kv_transfer_params")
    except (ValueError, AttributeError):
        return {}, None
    return params if isinstance(params, dict) and params.get("do_remote_prefill") is not False else {}, find_usage(body)


def keepers(params: Mapping[str, Any]) -> tuple[RequestId, tuple[str, ...]]:
    """Return the transfer ID and each rank's connector address. Only kvferry's connector reports addresses."""
    name = RequestId(str(params.get("remote_request_id")))
    others = params.get("remote_other_ranks")
    if not isinstance(others, list):
        return name, ()
    return name, (f"{params.get('remote_host')}:{params.get('remote_port')}", *map(str, others))


def for_decode(body: Mapping[str, Any], params: Mapping[str, Any] | None) -> Outgoing:
    """Build the decode request, with ``params`` as its only transfer parameters."""
    rest = {**body}
    rest.pop("kv_transfer_params", None)
    return splice({**rest, "kv_transfer_params": params} if params else rest)


def _get_sampling(body: Mapping[str, Any]) -> dict[str, Any]:
    """Return the nested sampling parameters of ``/inference/v1/generate``, or an empty dictionary."""
    return sampling if isinstance(sampling := body.get("sampling_params"), dict) else {}
