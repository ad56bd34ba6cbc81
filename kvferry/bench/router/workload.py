"""Seeded multi-turn chats, and the prefix cache that scores them. One word is one token."""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from random import Random
from string import ascii_lowercase

MODEL = "mock"
BLOCK_TOKENS = 16

_VOCAB_SIZE = 4096
_NUM_SYSTEM_PROMPTS = 8
_SYSTEM_TOKENS = 512
# Inclusive bounds of uniform distributions.
_TURNS = (2, 8)
_USER_TOKENS = (32, 256)
_REPLY_TOKENS = (64, 256)
_WORD_LETTERS = (2, 5)


@dataclass(frozen=True, slots=True)
class Turn:
    """One request of a chat, with all earlier messages."""

    messages: Sequence[dict[str, str]]
    max_tokens: int

    def to_body(self) -> dict[str, object]:
        return {"model": MODEL, "messages": self.messages, "max_tokens": self.max_tokens}


def generate_vocabulary(rng: Random) -> list[str]:
    return ["".join(rng.choices(ascii_lowercase, k=rng.randint(*_WORD_LETTERS))) for _ in range(_VOCAB_SIZE)]


def generate_chats(seed: int) -> Iterator[list[Turn]]:
    """Yield chats without end. Replies are scripted, so that every router receives identical requests."""
    rng = Random(seed)
    vocab = generate_vocabulary(rng)

    def write(role: str, num_tokens: int) -> dict[str, str]:
        return {"role": role, "content": " ".join(rng.choices(vocab, k=num_tokens))}

    system_prompts = [write("system", _SYSTEM_TOKENS) for _ in range(_NUM_SYSTEM_PROMPTS)]
    while True:
        messages = [rng.choice(system_prompts)]
        turns = []
        for _ in range(rng.randint(*_TURNS)):
            messages.append(write("user", rng.randint(*_USER_TOKENS)))
            turns.append(Turn(tuple(messages), rng.randint(*_REPLY_TOKENS)))
            messages.append(write("assistant", turns[-1].max_tokens))
        yield turns


def tokenize(messages: Sequence[dict[str, str]]) -> list[str]:
    return " ".join(f"<{message['role']}> {message['content']}" for message in messages).split()


class PrefixCache:
    """An LRU cache of hash-chained blocks. Like vLLM's, it stores only full blocks and evicts a sequence from its end."""

    def __init__(self, max_blocks: float = math.inf) -> None:
        self._max_blocks = max_blocks
        self._blocks: OrderedDict[int, None] = OrderedDict()

    def admit(self, tokens: Sequence[str]) -> int:
        """Cache a prompt and return how many of its tokens were cached already. The last token is always computed."""
        key = 0
        ends = range(BLOCK_TOKENS, len(tokens) + 1, BLOCK_TOKENS)
        keys = [key := hash((key, *tokens[end - BLOCK_TOKENS : end])) for end in ends]
        num_hits = next((index for index, each in enumerate(keys) if each not in self._blocks), len(keys))
        for each in reversed(keys):
            self._blocks[each] = None
            self._blocks.move_to_end(each)
        while len(self._blocks) > self._max_blocks:
            self._blocks.popitem(last=False)
        return min(num_hits, (len(tokens) - 1) // BLOCK_TOKENS) * BLOCK_TOKENS


def compute_best_hit_ratio(chats: Sequence[Sequence[Turn]]) -> float:
    """Return the hit ratio of a single unbounded cache, which no routing can exceed."""
    prompts = [tokenize(turn.messages) for chat in chats for turn in chat]
    return sum(map(PrefixCache().admit, prompts)) / sum(map(len, prompts))
