"""Estimates the cached prefixes of a prompt with media, such as an agent's screenshots. Pure.

To give the tokens of such a prompt, an engine would have to process all of its media again. So only its *opening*, the turns
before the first medium, is looked up. The routing history covers the rest, and counts a medium by its likely tokens.
"""

from __future__ import annotations

import re
from array import array
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import replace
from itertools import accumulate
from typing import TYPE_CHECKING, Any

import numpy as np
from xxhash import xxh3_64_intdigest

from kvferry.router import native
from kvferry.router.backends.proxy.prefixes.known_prompts import find_last_reply
from kvferry.router.misses.prompts import FIRST_MESSAGE
from kvferry.router.payloads.bodies import MEDIA_BYTES, MESSAGE_FIELDS, list_inline_media, measure_prompt, read, write
from kvferry.router.payloads.raw import Raw
from kvferry.router.scheduling.history import MIN_FULL_HIT_RATIO, seed_scope
from kvferry.router.scheduling.policy import MIN_HIT_RATIO, Demand

if TYPE_CHECKING:
    from kvferry.router.misses.prompts import Prompt

# Quotes inside JSON strings are escaped, so the text of a message cannot match.
_MEDIUM = re.compile(rb'"type":"(?:input_)?(?:image|video|audio)')
MEDIA_LINK = re.compile(
    rb'"(?:(?:image|video|audio|file)_url":|(?:(?:image|video|audio)_url|source)":\{[^{}]{0,200}?"url":)"(?!data:)[^"]*'
)
# The previous turn is found if this one adds fewer messages. On the Responses API, each tool call adds two.
_NUM_LAST_MESSAGES = 32


def weigh_ratios(ratios: Sequence[float], text: bytes, num_prompt_bytes: int) -> list[float]:
    """Turn fractions of the bytes of a serialized prompt into fractions of its estimated tokens.

    ``text`` may lack the prompt's end. ``num_prompt_bytes`` is the size of all of it, as ``measure_prompt`` gives it.
    """
    positions = [0]
    weights = [0]
    for start, end in list_inline_media(text):
        weight = weights[-1] + start - positions[-1]
        positions += start, end
        weights += weight, weight + min(end - start, MEDIA_BYTES)
    weights.append(weights[-1] + len(text) - positions[-1])
    positions.append(len(text))
    found = np.interp(np.multiply(ratios, len(text)), positions, weights)
    return [float(each) for each in found / max(num_prompt_bytes, weights[-1])]


def add_links(ratios: Sequence[float], links: Sequence[float], num_prompt_bytes: int) -> list[float]:
    """Count each linked medium like an inline one. ``links`` has the fractions of the prompt from which a prefix includes them.

    By their bytes alone, two requests for different images would seem to share nearly all of their tokens.
    """
    num_included = np.searchsorted(links, ratios, side="right")
    weights = np.multiply(ratios, num_prompt_bytes) + MEDIA_BYTES * num_included
    return [float(each) for each in weights / (num_prompt_bytes + MEDIA_BYTES * len(links))]


def hash_messages(scope: Hashable, prompt: Prompt) -> list[tuple[int, float]]:
    """Return (hash, fraction of the prompt) for the prefixes that end with each of its last messages.

    They tell the instance of the previous turn from those of earlier ones, which the history's steps in bytes cannot.
    """
    hashes = memoryview(prompt.pack_hashes()).cast("Q")
    ends = list(accumulate(array("Q", prompt.pack_sizes())))
    seed = seed_scope(scope)
    last = range(FIRST_MESSAGE, len(ends))[-_NUM_LAST_MESSAGES:]
    return [(xxh3_64_intdigest(hashes[: index + 1], seed), ends[index] / max(1, ends[-1])) for index in last]


def cut_opening(body: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the conversation's last request without media, or None if it had none."""
    name = next(filter(body.get, MESSAGE_FIELDS), "")
    messages = body.get(name)
    text = messages.text if type(messages) is Raw else write(messages)
    medium = _MEDIUM.search(text) if text[0] == ord("[") else None
    if medium is None:
        return None
    reply = find_last_reply(bytes(text[: medium.start()]), medium.start())
    start = native.prompts.find_item(text, reply) if reply >= 0 else 0
    if start <= 1:
        return None
    return {**body, **read(b'{"%b":%b]}' % (name.encode(), bytes(text[: start - 1])))}


def extend_hits(demand: Demand, opening: Mapping[str, Any], found: Demand) -> Demand:
    """Add what was ``found`` of a prompt's opening to the history's estimates in ``demand``.

    Those remain lower bounds, because a template may render the opening differently once other messages follow it.
    """
    _, num_bytes = measure_prompt(opening)
    share = num_bytes / max(num_bytes, demand.prompt_bytes, 1)
    hits = dict(demand.hit_ratios)
    for name, ratio in found.hit_ratios.items():
        hits[name] = max(ratio * share, hits.get(name, 0.0))
    stored = {}
    for name, ratio in found.stored_ratios.items():
        # A store with the whole opening also has the later turns that its instance has served.
        later = demand.hit_ratios.get(name, 0.0) if ratio >= MIN_FULL_HIT_RATIO else 0.0
        stored[name] = max(ratio * share, later)
    # A short opening says too little about the tokens per byte of the rest.
    num_tokens = round(found.prompt_tokens / share) if share >= MIN_HIT_RATIO else 0
    return replace(
        demand,
        hit_ratios=hits,
        stored_ratios=stored,
        stored_bytes_per_token=found.stored_bytes_per_token,
        fetchers=found.fetchers,
        prompt_tokens=num_tokens,
    )
