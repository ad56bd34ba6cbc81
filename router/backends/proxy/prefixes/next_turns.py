"""Places the next turn of a known conversation without its new tokens, where they could not change the choice. Pure.

An instance that caches more of the prompt than the router knows must also cache the known part. So if only one instance of a role
has that part, it has the longest hit. It has also served any turns that came through other routers in between.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from kvferry.router.backends.proxy.prefixes.known_prompts import KnownPrompt, find_last_reply
from kvferry.router.fleet.records import Record
from kvferry.router.request.tokens import Tokens

# The part of a known prompt that its next turn repeats, and that an instance must cache to be its holder.
_MIN_REPEATED_RATIO = 0.98
# An instance with a lower hit ratio cannot cache anything after the known prompt, however unevenly its text maps to tokens.
_MIN_RIVAL_RATIO = 0.8
# With more new text, the prompt's length is too uncertain, and its prefill takes far longer than the lookup.
_MAX_GROWTH = 1.25
# Rendering a prompt's end costs about the same for one turn as for several, so it is put off until the text has grown this much.
_MAX_UNRENDERED_GROWTH = 1.05
# Behind a longer queue, reading the prefix from a store into another instance may be faster.
_MAX_QUEUE_SECONDS = 0.5


class NextTurn(NamedTuple):
    """A prompt that starts with the ``known`` tokens.

    Attributes:
        num_earlier: The estimated length of the previous turn's prompt, which ended before the model's last reply.
        num_tokens: Its own estimated length.
        needs_rendering: Whether to tokenize it in the background, because the known tokens will not do for many more turns.
    """

    known: Tokens
    num_earlier: int
    num_tokens: int
    needs_rendering: bool


def describe_turn(base: KnownPrompt, text: bytes, num_common: int, now: float) -> NextTurn | None:
    """Return the turn whose ``text`` shares ``num_common`` bytes with ``base``, or None unless it only adds a little to that."""
    size = len(base.prompt.text)
    if num_common < _MIN_REPEATED_RATIO * size or not size < len(text) <= _MAX_GROWTH * size:
        return None
    reply = find_last_reply(text, len(text)) if text.startswith(b"[") else -1
    tokens_per_byte = len(base.tokens) / size
    num_earlier = int(max(reply, num_common) * tokens_per_byte)
    needs_rendering = len(text) > _MAX_UNRENDERED_GROWTH * size or not base.is_recently_confirmed(now)
    return NextTurn(base.tokens, num_earlier, round(len(text) * tokens_per_byte), needs_rendering)


def estimate_hits(
    turn: NextTurn, known_hits: Mapping[str, float], records: Mapping[str, Record], now: float
) -> dict[str, float] | None:
    """Turn the instances' hit ratios for the known tokens into those for the prompt. Return None if it must be looked up."""
    rivals = [records[name] for name, ratio in known_hits.items() if ratio >= _MIN_RIVAL_RATIO and name in records]
    prefills = [each for each in rivals if each.instance.role.prefills]
    if len(prefills) != 1 or len(rivals) > 2:
        return None
    [holder] = prefills
    has_short_queue = holder.backlog.prefills.busy_until < now + _MAX_QUEUE_SECONDS
    is_available = holder.is_ready and holder.cooldown_until <= now and has_short_queue
    if not is_available or known_hits[holder.instance.name] < _MIN_REPEATED_RATIO:
        return None
    hits = {}
    for name, ratio in known_hits.items():
        num_cached = turn.num_earlier if ratio >= _MIN_REPEATED_RATIO else ratio * len(turn.known)
        hits[name] = num_cached / turn.num_tokens
    return hits
