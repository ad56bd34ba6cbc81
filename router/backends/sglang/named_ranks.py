"""Decides which data-parallel rank of each instance a client's rank fields name. Pure."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any

from kvferry.errors import InvalidRequestError

RANK = "routed_dp_rank"
PREFILL_RANK = "disagg_prefill_dp_rank"


def resolve(body: Mapping[str, Any], num_prefill_ranks: int, num_decode_ranks: int) -> tuple[int | None, int | None]:
    """Return the named ranks of the prefill and the decode instance, or None for an instance that is free to choose.

    ``routed_dp_rank`` applies to each instance that has several ranks, unless ``disagg_prefill_dp_rank`` overrides it.

    Raises:
        InvalidRequestError: A field is not an integer, or an instance to which it applies has no such rank.
    """
    prefill = _read(body, PREFILL_RANK, num_prefill_ranks)
    if prefill is None and num_prefill_ranks > 1:
        prefill = _read(body, RANK, num_prefill_ranks)
    if num_decode_ranks == 1 and num_prefill_ranks > 1:
        _read(body, RANK, num_prefill_ranks)
        return prefill, None
    return prefill, _read(body, RANK, num_decode_ranks)


def resolve_decode(body: Mapping[str, Any], num_ranks: int) -> int | None:
    """Return the named rank of a decode instance that gets its KV without a prefill instance. Raises InvalidRequestError."""
    return _read(body, RANK, num_ranks) if num_ranks > 1 else None


def resolve_alone(body: Mapping[str, Any], num_ranks: int) -> int | None:
    """Return the named rank of a plain server. Raises InvalidRequestError."""
    return _read(body, RANK, num_ranks)


def _read(body: Mapping[str, Any], name: str, num_ranks: int) -> int | None:
    if (value := body.get(name)) is None:
        return None
    with contextlib.suppress(ValueError, TypeError, OverflowError):
        if (number := float(value)).is_integer():  # SGLang also accepts "1" and 1.0.
            if 0 <= number < num_ranks:
                return int(number)
            raise InvalidRequestError(f"{name}: {number:g} is out of range [0, {num_ranks})", field=name)
    raise InvalidRequestError(f"{name}: must be one integer", field=name)
