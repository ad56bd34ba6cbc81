"""Computes the names under which SGLang's HiCache stores a prompt's pages. Pure."""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterator, Sequence
from itertools import chain, pairwise

__all__ = ["name_pages"]


def name_pages(tokens: Sequence[int], page_size: int, cache_salt: str, *, has_lookahead: bool = False) -> Iterator[str]:
    """Yield the name of each full page of a text prompt without an adapter: a SHA-256 chain that starts from the salt.

    With EAGLE or MTP, SGLang ``has_lookahead``: it hashes each token together with the next.
    """
    if has_lookahead:
        tokens = list(chain.from_iterable(pairwise(tokens)))
        page_size *= 2
    parent = b""
    if salt := cache_salt.encode():
        parent = hashlib.sha256(b"sglang-cache-namespace-v1\0\1" + struct.pack("<Q", len(salt)) + salt).digest()
    for end in range(page_size, len(tokens) + 1, page_size):
        parent = hashlib.sha256(parent + struct.pack(f"<{page_size}I", *tokens[end - page_size : end])).digest()
        yield parent.hex()
