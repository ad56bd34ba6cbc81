"""A language model whose next token depends on every byte of the KV cache, and an oracle that needs no cache.

A token's KV, its *cell*, depends on the weights and on all earlier tokens. So the model notices a page that is misplaced, stale
or from other weights, which ``tests.fakes.mock_engine`` would not.
"""

from __future__ import annotations

import hashlib
import string
from functools import lru_cache

import numpy as np

from kvferry import KVSpec
from kvferry.common.protocol.generation import Token
from kvferry.workers.reference.scheduler import PAGE_TOKENS
from tests.sim.data_net import Violation

MODEL = "hashes"
CONTEXT = 80
TOKEN_BYTES = 32

_EOS = 0
_LETTERS = ("", *string.ascii_letters)  # The text of each token ID.
_LAYERS = 2
_ROW_BYTES = 8  # K or V of one token in one layer.


class Letters:
    """A tokenizer with one token for each letter. A chat's prompt is the content of its messages."""

    tokens = len(_LETTERS)

    def completion_prompt(self, text, _limit=None):
        return tuple(map(_LETTERS.index, text))

    def chat_prompt(self, messages, _limit):
        return self.completion_prompt("".join(each["content"] for each in messages))

    def decode(self, ids):
        return "".join(_LETTERS[each] for each in ids)

    def shown(self, token_id):
        return _LETTERS[token_id], None


class HashModel:
    """Implements the reference engine's ``Model``. ``pause`` lets the time of one layer pass."""

    name = MODEL
    context = CONTEXT
    vocab_size = len(_LETTERS)
    eos_token_ids = frozenset({_EOS})

    def __init__(self, fingerprint, dtype, pause):
        self.spec = KVSpec(fingerprint, layers=_LAYERS, heads=1, head_dim=_ROW_BYTES // 2, dtype=dtype, block_tokens=PAGE_TOKENS)
        self._fingerprint = fingerprint
        self._pause = pause

    def forward(self, kv, chunks, after_layer):
        rows = kv.view(np.uint8).reshape(_LAYERS, 2, -1, _ROW_BYTES)
        caches = [self._extend_cache(rows, chunk) for chunk in chunks]
        for layer in range(_LAYERS):
            self._pause()
            for chunk, cache in zip(chunks, caches, strict=True):
                cells = np.frombuffer(cache, np.uint8).reshape(-1, _LAYERS, 2, _ROW_BYTES)
                rows[layer][:, _locate(chunk)[chunk.first :]] = cells[chunk.first :, layer].transpose(1, 0, 2)
            after_layer()
        return [Token(_sample(_read(rows, _locate(chunk)))) if chunk.sampling else None for chunk in chunks]

    def _extend_cache(self, rows, chunk):
        """Check the cells before a chunk (I2), and return them together with the chunk's own."""
        cached = _read(rows, _locate(chunk)[: chunk.first])
        cache = _compute_cache(self._fingerprint, [*cached[::TOKEN_BYTES], *chunk.token_ids])
        if not cache.startswith(cached):
            Violation(f"a sequence attends to wrong cells in blocks {chunk.blocks}")
        return cache


def answer(fingerprint, prompt, max_tokens):
    """Return the text and the finish reason with which the model continues ``prompt``."""
    letters = Letters()
    token_ids = list(letters.completion_prompt(prompt))
    while len(token_ids) < len(prompt) + max_tokens and token_ids[-1] != _EOS:
        token_ids.append(_sample(_compute_cache(fingerprint, token_ids)))
    return letters.decode(token_ids[len(prompt) :]), "stop" if token_ids[-1] == _EOS else "length"


def _compute_cache(fingerprint, token_ids):
    cells = [fingerprint.digest().encode()]
    for token_id in token_ids:
        cells.append(_compute_cell(cells[-1], token_id))
    return b"".join(cells[1:])


@lru_cache(1 << 16)  # Every step checks all earlier cells.
def _compute_cell(previous, token_id):
    """The first byte is the token's ID, so that a cache can be checked without its sequence."""
    token = bytes([token_id])
    return token + hashlib.blake2b(previous + token, digest_size=TOKEN_BYTES - 1).digest()


def _sample(cache):
    return hashlib.blake2b(cache, digest_size=1).digest()[0] % len(_LETTERS)


def _locate(chunk):
    """Return the row of each token up to the end of a chunk."""
    positions = np.arange(chunk.first + len(chunk.token_ids))
    return np.array(chunk.blocks)[positions // PAGE_TOKENS] * PAGE_TOKENS + positions % PAGE_TOKENS


def _read(rows, places):
    return rows[:, :, places].transpose(2, 0, 1, 3).tobytes()
