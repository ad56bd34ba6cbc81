"""Block keys for engines whose KV depends on later tokens, as with EAGLE. Stored data depends on their derivation. Pure (no I/O).

An EAGLE or MTP drafter computes a token's KV from the next ``lookahead`` tokens, so a block's key must cover those too. To
achieve that, the prompt's first ``lookahead`` tokens go into the seed of the chained block hash, and only the rest is divided
into blocks. Each hashed block thus ends ``lookahead`` tokens after the KV block whose key it yields.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Sequence
from typing import TypeVar, cast

import numpy as np
import numpy.typing as npt

_Tokens = TypeVar("_Tokens", bound=Sequence[int] | npt.NDArray[np.uint32])

_ANNOUNCED = re.compile(r"lookahead ([0-9]{1,4});(.*)", re.DOTALL)


def shift_prompt(tokens: _Tokens, extra_keys: Sequence[bytes], lookahead: int) -> tuple[_Tokens, Sequence[bytes]]:
    """Adjust a prompt's hash inputs so that each block's key also covers the ``lookahead`` tokens after that block.

    EAGLE and MTP need this, because their KV depends on later tokens. The first ``lookahead`` tokens are moved from ``tokens`` to
    ``extra_keys``, which shifts every block boundary by that many. Pass both results to :func:`kvferry.keys.block_keys`.
    """
    if not lookahead:
        return tokens, extra_keys
    first = tokens[:lookahead]
    extra_key = b"lookahead" + struct.pack(f"<{len(first)}I", *first)
    return cast("_Tokens", tokens[lookahead:]), [*extra_keys, extra_key]


def join_salt(weights: str, lookahead: int) -> str:
    """Return the ``key_salt`` string that an engine announces so that routers can derive its block keys.

    It encodes the identity of the ``weights``, and the number of later tokens on which a draft model's KV depends
    (``lookahead``). That number has no field of its own, because sidecars of earlier releases would not forward a new field to
    routers.
    """
    return f"lookahead {lookahead};{weights}" if lookahead else weights


def split_salt(salt: str) -> tuple[str, int]:
    """Parse the salt that an engine announces for its block keys into (ID of its weights, lookahead).

    The lookahead is the number of later tokens on which a token's KV depends, as with an EAGLE draft model.
    """
    match = _ANNOUNCED.fullmatch(salt)
    return (match[2], int(match[1])) if match else (salt, 0)
