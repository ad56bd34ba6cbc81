"""Predicts how long a response will be, and what a delay of its tokens costs. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

from kvferry.router.estimates.fits import Ratio

# A second of TPOT costs this many seconds of TTFT, times the fourth root of the response's length and of the prompts' cost:
# about 50 for a chat. Users who send long prompts expect to wait for them, and a long response suffers its TPOT for longer.
_TPOT_PRICE = 7.4
# A second of TPOT delays a response's end by its length. At a price far above that, a closed loop would lose throughput.
_MAX_PRICE_PER_TOKEN = 1.5
_DEFAULT_TOKENS = 256.0


class Response(NamedTuple):
    """What is expected of a response.

    Attributes:
        num_tokens: The length of each of its samples.
        tpot_price: The cost of a second of its TPOT.
        stall_price: The cost of a second for which it stalls just after its start, when it may still turn out to be short.
    """

    num_tokens: float
    tpot_price: float
    stall_price: float


@dataclass(slots=True)
class Responses:
    """Sums over the responses that share an instance's batch.

    Attributes:
        num_extra_samples: Their sequences beyond the first of each. These share their prompts' KV, but each step reads it
            again, which makes ``extra_context_tokens``.
        num_tokens: The expected output of all sequences.
    """

    num_extra_samples: float = 0.0
    extra_context_tokens: float = 0.0
    num_tokens: float = 0.0
    tpot_price: float = 0.0
    stall_price: float = 0.0

    def add(self, share: float, response: Response, num_samples: int, num_prompt_tokens: int) -> None:
        """Add a share of a response, or remove it if ``share`` is negative."""
        self.num_extra_samples += share * (num_samples - 1)
        self.extra_context_tokens += share * (num_samples - 1) * num_prompt_tokens
        self.num_tokens += share * num_samples * response.num_tokens
        self.tpot_price += share * response.tpot_price
        self.stall_price += share * response.stall_price


class Lengths:
    """The lengths of a model's recent responses. Requests with similar limits tend to come from the same application."""

    def __init__(self) -> None:
        self._overall = Ratio(_DEFAULT_TOKENS)
        self._means: dict[int, tuple[Ratio, Ratio]] = {}  # Of the lengths and of their inverses, by the limit's bit length.

    def add(self, max_tokens: int, num_tokens: float) -> None:
        length, inverse = self._means.setdefault(max_tokens.bit_length(), (Ratio(0.0), Ratio(0.0)))
        self._overall.add(num_tokens)
        length.add(num_tokens)
        inverse.add(1 / num_tokens if num_tokens > 1 else 0.0)

    def predict(self, min_tokens: int, max_tokens: int, prompt_cost: float) -> Response:
        """Predict a response within these bounds, of which 0 is none. ``prompt_cost`` is a mean prefill in output tokens."""
        # A limit above the length of a typical response is rarely reached, so it says nothing.
        length = max_tokens if 0 < max_tokens <= _DEFAULT_TOKENS else self._overall.value
        inverse = 0.0
        if means := self._means.get(max_tokens.bit_length()):
            length = means[0].value
            inverse = means[1].value
        length = min(max(length, min_tokens), max_tokens or math.inf)
        if length <= 1:
            return Response(1.0, 0.0, 0.0)
        inverse = min(max(inverse, 1 / length), 1 / max(min_tokens, 1))
        tpot_price = _TPOT_PRICE * (length * prompt_cost) ** 0.25
        tpot_price = min(tpot_price, _MAX_PRICE_PER_TOKEN * length)
        return Response(length, tpot_price, tpot_price * inverse)

    def fade(self, retention: float) -> None:
        for length, inverse in self._means.values():
            length.fade(retention)
            inverse.fade(retention)
