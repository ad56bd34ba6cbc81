"""Builds requests in SGLang's bootstrap protocol. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from kvferry.common.protocol.audits import PARAM
from kvferry.errors import InvalidRequestError
from kvferry.router.backends.proxy.failover.dialect import Dialect
from kvferry.router.payloads.bodies import splice
from kvferry.router.payloads.spliced import Outgoing

# These name other requests' hand-offs, or addresses to which the engine would connect.
_ROUTING_FIELD = re.compile(r"(bootstrap|encoder)_.*|.*_transfer_params|decode_tp_size|http_worker_ipc|kv_hints")
_ID_FIELDS = ("rid", "request_id")
# SGLang does not salt these, so they could refer to another tenant's state.
_UNSALTED_FIELDS = (*_ID_FIELDS, "mm_hashes", "mm_content_hashes", "session_id")
# Fields that need state which outlasts a request, and what to do instead.
_STATEFUL_FIELDS = {
    "background": "Set stream instead, and keep the connection open.",
    "previous_response_id": "Send the whole conversation as input; its prefix is cached.",
    "session_params": "Send the whole prompt in each request; its prefix is cached.",
}

DECODE_ONLY_FIELDS = frozenset(
    {"stream", "stream_options", "return_token_ids", "return_prompt_token_ids"}
    | {"return_input_ids_in_sglext", "return_output_ids_in_sglext"}
)
"""These only shape a response, and the decode instance has all that they ask for."""

DIALECT = Dialect(
    paths=("/v1/completions", "/v1/chat/completions"),
    neutral={
        **dict.fromkeys(("json_schema", "regex", "ebnf", "stop_regex", "suffix", "custom_logit_processor", "watermark")),
        **dict.fromkeys(("return_hidden_states", "return_routed_experts"), False),
        "repetition_penalty": 1,  # Unlike vLLM, SGLang applies it only to the output.
    },
    omits_ids=True,
    holds_back_text=False,
    usage={"reasoning_tokens": 0},
    chat_prompt_field="input_ids",
)


def sanitize(body: dict[str, Any], *, is_confined: bool) -> None:
    """Remove the fields that a client must not set. Raises InvalidRequestError for requests that a pair cannot serve."""
    for name in [name for name in body if _ROUTING_FIELD.fullmatch(name) or (is_confined and name in _UNSALTED_FIELDS)]:
        del body[name]
    for name in filter(body.get, _STATEFUL_FIELDS):
        why = "instances share no state"
        raise InvalidRequestError(f"{name}: is not supported with SGLang", why=why, hint=_STATEFUL_FIELDS[name], field=name)


def add_order(path: str, body: Mapping[str, Any], order: Mapping[str, Any], room: int) -> Mapping[str, Any]:
    """Add an audit's order to a body, unless its parameters are malformed or those of a batch.

    The order is valid only in its bootstrap ``room``. Clients can neither choose nor guess that, so their own orders are void.
    """
    sampling = (body.get("sampling_params") or {}) if path == "/generate" else body
    if not isinstance(sampling, Mapping) or not isinstance(custom := sampling.get("custom_params") or {}, dict):
        return body
    sampling = {**sampling, "custom_params": {**custom, PARAM: {**order, "room": str(room)}}}
    return {**body, "sampling_params": sampling} if path == "/generate" else sampling


def select_ids(body: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields with which a client has named its request."""
    return {name: body[name] for name in _ID_FIELDS if name in body}


def build_whole(body: Mapping[str, Any], room: int | None, *, is_retry: bool) -> Outgoing:
    """Return the body for an instance that serves alone. It needs a ``room`` only to accept an audit's order."""
    fields = {name: value for name, value in body.items() if not (is_retry and name in _ID_FIELDS)}
    return splice(fields if room is None else fields | {"bootstrap_room": room})


def build_pair(
    body: Mapping[str, Any], host: str, port: int, room: int, *, is_retry: bool, decode_fields: Mapping[str, Any] | None = None
) -> tuple[Outgoing, Outgoing]:
    """Return the prefill and decode bodies. SGLang gives the prompts of a batch consecutive rooms.

    ``is_retry`` omits the client's request ID, which an instance may refuse while it still has the previous attempt.
    """
    common = {name: value for name, value in body.items() if not (is_retry and name in _ID_FIELDS)}
    common |= {"bootstrap_host": host, "bootstrap_port": port, "bootstrap_room": room}
    prefill = {name: value for name, value in common.items() if name not in DECODE_ONLY_FIELDS}
    if not prefill.get("logprobs"):  # With logprobs, the request also asks for those of the prompt.
        prefill.pop("echo", None)
    return splice(prefill), splice({**common, **(decode_fields or {})})
