"""A language model whose next token depends on every byte of the KV cache, and that anybody can compute without one."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from functools import lru_cache

import numpy as np
import numpy.typing as npt

from kvferry.common.protocol.generation import FinishReason, Token
from kvferry.keys import Fingerprint
from kvferry.layout import DType, Layout
from kvferry.types import BlockId

VOCABULARY = 50
_EOS = 0
_LAYERS = 2
_TENSORS = 2
_CELL_BYTES = 8


def layout(block_tokens: int) -> Layout:
    return Layout(_LAYERS, _TENSORS, 1, _CELL_BYTES // 2, DType.FLOAT16, block_tokens)


def states(fingerprint: Fingerprint, tokens: Sequence[int]) -> list[bytes]:
    """What the cache holds for each token, over all layers: 32 bytes that depend on all tokens up to it."""
    found = [fingerprint.digest().encode()]
    for token in tokens:
        found.append(_next_state(found[-1], token))
    return found[1:]


@lru_cache(1 << 16)  # each answer is foreseen before it is computed
def _next_state(state: bytes, token: int) -> bytes:
    return hashlib.blake2b(state + bytes([token]), digest_size=_LAYERS * _TENSORS * _CELL_BYTES).digest()


def next_token(cache: bytes, number: int, most: int) -> Token:
    """The ``number``-th token of an answer of at most ``most``, when this is in the cache."""
    token = hashlib.blake2b(cache, digest_size=1).digest()[0] % VOCABULARY
    finish = FinishReason.STOP if token == _EOS else FinishReason.LENGTH if number == most else None
    return Token(token, finish=finish)


def answer(fingerprint: Fingerprint, prompt: Sequence[int], most: int) -> list[int]:
    """What the model says to ``prompt``, from the tokens alone."""
    cache = states(fingerprint, prompt)
    tokens = list[Token]()
    while not tokens or tokens[-1].finish is None:
        tokens.append(next_token(b"".join(cache), len(tokens) + 1, most))
        cache.append(_next_state(cache[-1], tokens[-1].token_id))
    return [token.token_id for token in tokens]


class KvMemory:
    """The pool of one worker: ``memory`` in pages of ``layout``."""

    def __init__(self, layout: Layout, memory: npt.NDArray[np.uint8]) -> None:
        shape = (layout.layers, layout.tensors, layout.blocks, layout.block_tokens, layout.row_bytes)
        self._pages = memory[: layout.pool_bytes].reshape(shape)
        self._rows = self._pages.reshape(layout.layers, layout.tensors, -1, layout.row_bytes)
        self._size = layout.block_tokens
        self._type = np.uint8(0 if layout.dtype is DType.FLOAT16 else 0xFF)  # the same numbers have other bytes in another type

    def write(self, blocks: Sequence[BlockId], layer: int, first: int, cells: Sequence[bytes]) -> None:
        """One layer of the tokens from position ``first`` on."""
        places = [blocks[place // self._size] * self._size + place % self._size for place in range(first, first + len(cells))]
        rows = np.frombuffer(b"".join(cells), np.uint8).reshape(len(cells), _LAYERS, _TENSORS, _CELL_BYTES)[:, layer] ^ self._type
        self._rows[layer][:, places] = rows.transpose(1, 0, 2)

    def read(self, blocks: Sequence[BlockId], tokens: int) -> bytes:
        """What :func:`states` would be, joined, if the pages are right."""
        found = self._pages[:, :, np.asarray(blocks, dtype=np.int64)].transpose(2, 3, 0, 1, 4) ^ self._type
        return found.reshape(-1, _LAYERS * _TENSORS * _CELL_BYTES)[:tokens].tobytes()
