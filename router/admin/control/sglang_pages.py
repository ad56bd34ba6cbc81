"""Computes the names under which SGLang's HiCache stores a prompt's pages. Pure."""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterator, Sequence
from itertools import chain, pairwise

from kvferry.common.protocol.withdrawals import SGLANG_LABEL


def name_pages(
    tokens: Sequence[int], page_size: int, cache_salt: str, *, has_lookahead: bool = False, withdrawal_salt: str = ""
) -> Iterator[str]:
    """Yield the name of each full page of a text prompt without an adapter: a SHA-256 chain that starts from the salt.

    With EAGLE or MTP, SGLang ``has_lookahead``: it hashes each token together with the next.
    """
    if has_lookahead:
        tokens = list(chain.from_iterable(pairwise(tokens)))
        page_size *= 2
    parent = b""
    extra_key = withdrawal_salt and SGLANG_LABEL + withdrawal_salt
    if extra_key or cache_salt:
        parent = hashlib.sha256(b"sglang-cache-namespace-v1" + _pack_optional(extra_key) + _pack_optional(cache_salt)).digest()
    for end in range(page_size, len(tokens) + 1, page_size):
        parent = hashlib.sha256(parent + struct.pack(f"<{page_size}I", *tokens[end - page_size : end])).digest()
        yield parent.hex()


def _pack_optional(text: str) -> bytes:
    encoded = text.encode()
    return b"\1" + struct.pack("<Q", len(encoded)) + encoded if text else b"\0"
