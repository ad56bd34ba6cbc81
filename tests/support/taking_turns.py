"""Agents that take turns, whose prompts fit into two caches of ``CACHE_TOKENS`` together, but not into one."""

from random import Random

CACHE_TOKENS = 4096
SHARED_TOKENS = (0, 96, 320)
MIN_HIT_RATIO = 0.92
"""Five points below one engine of twice the size, which has all but the new tokens and a partial block."""

_NUM_AGENTS = 10
_NUM_ROUNDS = 4
_OWN_TOKENS = 500
_NEW_TOKENS = 8


def draw_rounds(num_shared_tokens):
    """Return the prompts of each round, as token IDs. All start with the same system prompt."""
    rng = Random(num_shared_tokens)

    def draw(num_tokens):
        return rng.choices(range(256), k=num_tokens)

    system = draw(num_shared_tokens)
    rounds = [[system + draw(_OWN_TOKENS) for _ in range(_NUM_AGENTS)]]
    while len(rounds) < _NUM_ROUNDS:
        rounds.append([prompt + draw(_NEW_TOKENS) for prompt in rounds[-1]])
    return rounds
