"""Describes a prompt without its tokens, for the routing history and the choice of a conversation's home. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from operator import itemgetter
from typing import Any, NamedTuple

import msgspec

from kvferry.router.backends.proxy.media_references import MediaIds, find_media_ids
from kvferry.router.backends.proxy.prefixes.homes import Conversation, identify_conversation
from kvferry.router.backends.proxy.prefixes.media import MEDIA_LINK, add_links, hash_messages, weigh_ratios
from kvferry.router.backends.proxy.prefixes.prompt_fields import drop_billing_header
from kvferry.router.backends.proxy.stated_work import count_media
from kvferry.router.misses.prompts import split
from kvferry.router.payloads.bodies import MEDIA_BYTES, measure_prompt, serialize_prompt
from kvferry.router.scheduling.history import hash_prefixes


class RoutingKeys(NamedTuple):
    """``prefixes`` has (hash, fraction of the prompt) by increasing length.

    ``size`` is the result of ``measure_prompt``, with each linked medium counted like an inline one.
    """

    prefixes: list[tuple[int, float]]
    conversation: Conversation | None
    size: tuple[int, int]
    media_ids: MediaIds = MediaIds()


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
    num_tokens, num_bytes = size
    links = list(MEDIA_LINK.finditer(text)) if num_bytes else []
    ratios = weigh_ratios(byte_ratios, text, num_bytes)
    if links:
        link_ends = weigh_ratios([each.end() / len(text) for each in links], text, num_bytes)
        ratios = add_links(ratios, link_ends, num_bytes)
    earlier_ratio = ratios.pop(0)
    prefixes = [(key, ratio) for (key, _), ratio in zip(prefixes, ratios, strict=True)]
    if conversation:
        conversation = conversation._replace(earlier_ratio=earlier_ratio)
    messages = hash_messages(scope, split(body, encoded, 0, drops_billing))
    ratios = [ratio for _, ratio in messages]
    if links:  # The end of a message is only roughly a position in the text, and may precede the end of its last link.
        link_starts = weigh_ratios([each.start() / len(text) for each in links], text, num_bytes)
        ratios = add_links(ratios, link_starts, num_bytes)
    prefixes += [(key, ratio) for (key, _), ratio in zip(messages, ratios, strict=True)]
    size = num_tokens, num_bytes + MEDIA_BYTES * len(links)
    return RoutingKeys(sorted(prefixes, key=itemgetter(1)), conversation, size, find_media_ids(model, body))
