"""Refuses the per-token outputs that a prefill and a decode instance cannot produce as one server would. Pure.

:mod:`prefill_output` completes the others. ``tests/sglang/request/test_token_outputs.py`` fails if SGLang has one that
neither handles.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvferry.errors import InvalidRequestError
from kvferry.router.payloads.bodies import is_batch, is_set

HIDDEN_STATES = "return_hidden_states"
ROUTED_EXPERTS = "return_routed_experts"
_INDEXER_TOPK = "return_indexer_topk"


def check(path: str, body: Mapping[str, Any]) -> None:
    """Raise InvalidRequestError, which names the field, if the response to a request would be wrong or incomplete."""
    if path == "/generate" and is_set(body, _INDEXER_TOPK):
        raise make_refusal(_INDEXER_TOPK, "a prefill instance does not return the prompt's rows")
    has_meta_info = path == "/generate" or (path == "/v1/chat/completions" and is_set(body, "return_meta_info"))
    if has_meta_info and _wants_all_hidden_states(body):
        hint = 'For the last state, set it to "last" on /v1/completions or /v1/chat/completions.'
        raise make_refusal(HIDDEN_STATES, "a prefill instance does not return the prompt's states", hint)
    if path == "/generate" and is_set(body, ROUTED_EXPERTS) and _wants_no_output(body):
        raise make_refusal(ROUTED_EXPERTS, "a pair returns one row too many if max_new_tokens is 0", hint="Set that to 1.")
    if path == "/v1/completions" and is_set(body, ROUTED_EXPERTS) and is_set(body, "stream") and is_batch(body):
        why = "a stream of several prompts has the rows of only one, and the two instances may choose different ones"
        raise make_refusal(ROUTED_EXPERTS, why, hint="Use /generate, or send one prompt per request.")


def adapt(path: str, body: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the fields that the instances get in place of the client's.

    The OpenAI routes return only the last hidden state. Unless told so, they take a decode instance's first for the prompt's.
    """
    return {HIDDEN_STATES: "last"} if path.endswith("/completions") and _wants_all_hidden_states(body) else {}


def make_refusal(field: str, why: str, hint: str = "") -> InvalidRequestError:
    hint = hint or "Omit the field, or use a server without --disaggregation-mode."
    return InvalidRequestError(f"{field}: is not available for this request with SGLang", why=why, hint=hint, field=field)


def _wants_all_hidden_states(body: Mapping[str, Any]) -> bool:
    given = body.get(HIDDEN_STATES)
    return any(given) if isinstance(given, list) else given != "last" and is_set(body, HIDDEN_STATES)


def _wants_no_output(body: Mapping[str, Any]) -> bool:
    groups = given if isinstance(given := body.get("sampling_params"), list) else [given]
    return any(isinstance(each, Mapping) and each.get("max_new_tokens") == 0 for each in groups)
