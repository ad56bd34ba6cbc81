"""Describes a prompt without its tokens, for the routing history and the choice of a conversation's home. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from operator import itemgetter
from typing import Any, NamedTuple

import msgspec

from kvferry.router.backends.proxy.prefixes.homes import Conversation, identify_conversation
from kvferry.router.backends.proxy.prefixes.media import hash_messages, weigh_ratios
from kvferry.router.backends.proxy.prefixes.prompt_fields import drop_billing_header
from kvferry.router.backends.proxy.stated_work import count_media
from kvferry.router.misses.prompts import split
from kvferry.router.payloads.bodies import measure_prompt, serialize_prompt
from kvferry.router.request.tokens import HAS_CORE
from kvferry.router.scheduling.history import hash_prefixes


class RoutingKeys(NamedTuple):
    """``prefixes`` has (hash, fraction of the prompt) by increasing length, and ``size`` is the result of ``measure_prompt``."""

    prefixes: list[tuple[int, float]]
    conversation: Conversation | None
    size: tuple[int, int]


def derive_keys(model: str, body: Mapping[str, Any], encoded: Mapping[str, msgspec.Raw], drops_billing: bool) -> RoutingKeys:
    """Hash a request's prompt alike on every router. ``encoded`` has the fields of ``body`` that are already serialized."""
    scope = model, body.get("cache_salt")
    text = serialize_prompt({**body, **encoded})
    size = measure_prompt(body, text)
    if drops_billing:
        text = drop_billing_header(text)
    prefixes = hash_prefixes(scope, text)
    conversation = identify_conversation(scope, text)
    if not count_media(body):
        return RoutingKeys(prefixes, conversation, size)

    byte_ratios = [conversation.earlier_ratio if conversation else 0.0, *(ratio for _, ratio in prefixes)]
    earlier_ratio, *ratios = weigh_ratios(byte_ratios, text, size[1])
    prefixes = [(key, ratio) for (key, _), ratio in zip(prefixes, ratios, strict=True)]
    if conversation:
        conversation = conversation._replace(earlier_ratio=earlier_ratio)
    if HAS_CORE:
        prefixes += hash_messages(scope, split(body, encoded, 0, drops_billing))
    return RoutingKeys(sorted(prefixes, key=itemgetter(1)), conversation, size)
