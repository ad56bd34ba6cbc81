"""The parts of an option's cost. ``cost`` computes them, and the dashboard shows them by these names. Pure."""

from __future__ import annotations

from typing import NamedTuple


class Terms(NamedTuple):
    """The waiting that an option adds over all requests, in seconds of TTFT.

    Attributes:
        ttft: The request's own time to its first token, including any wait for room or for an adapter slot.
        tpot: Its own time per output token, at its price.
        batch: The slower steps of the other responses on its decode instance, and the wait of later ones if that is full.
        mixing: The stalls that await it there, or else the prefills that it keeps away.
        stall: The time for which its prefill stalls other responses.
        compute: The wait of later prompts behind its prefill.
        copy: The room that a second copy of its prefix takes, which is dearer in a busy pool.
        spreading: A credit for such a copy on an underused instance, to which later requests can follow it.
        transfer: The time that its KV takes from other transfers and from the two engines.
        eviction: The recomputation of the conversations that its KV pushes out of full caches.
    """

    ttft: float = 0.0
    tpot: float = 0.0
    batch: float = 0.0
    mixing: float = 0.0
    stall: float = 0.0
    compute: float = 0.0
    copy: float = 0.0
    spreading: float = 0.0
    transfer: float = 0.0
    eviction: float = 0.0
