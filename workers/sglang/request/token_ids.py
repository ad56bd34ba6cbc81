"""Checks a prompt's token IDs in the API server. Pure (no I/O)."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np


def check_token_ids(input_ids: Sequence[int], vocab_size: int) -> None:
    """Raise ValueError, which SGLang returns as HTTP 400, for a token outside the vocabulary.

    It would crash the scheduler, and that of each instance on which a router retries.
    """
    tokens = np.asarray(input_ids)
    for token in tokens.min(), tokens.max():
        if not 0 <= token < vocab_size:
            raise ValueError(f"token ID {token} is outside the vocabulary of {vocab_size} tokens")
