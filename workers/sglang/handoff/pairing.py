"""Decides which ranks of a prefill instance send KV to which ranks of a decode instance. Pure (no I/O)."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import product
from typing import NamedTuple

from kvferry.workers.handoff.routes import Routes


class Position(NamedTuple):
    """A rank's pipeline, context and tensor-parallel indices within one DP rank. The type also holds the three parallel sizes."""

    pp: int
    cp: int
    tp: int


@dataclass(frozen=True, slots=True)
class Pairing:
    """Pairs the prefill and decode ranks of one hand-off. Both sides compute the same result.

    The instances may split layers across pipeline stages differently, so each decode stage asks all prefill stages.
    Context-parallel prefill ranks hold the same KV, so decode ranks are assigned to them round-robin, with the offset
    ``rotation``.
    """

    routes: Routes
    prefill: Position
    decode_pp_size: int
    rotation: int

    def list_sources(self, rank: Position) -> list[Position]:
        """Return the prefill ranks that send KV to the decode rank ``rank``.

        Those with the same pipeline stage index as ``rank`` are listed first, because their hand-off metadata has the KV checksum
        that SGLang verifies on ``rank``.
        """
        stages = sorted(range(self.prefill.pp), key=lambda stage: stage != rank.pp)
        return [
            Position(stage, self._choose_replica(rank.tp), tp) for stage in stages for tp in self.routes.list_sources(rank.tp)
        ]

    def count_receivers(self, rank: Position) -> int:
        return self.decode_pp_size * sum(self._choose_replica(each) == rank.cp for each in self.routes.list_receivers(rank.tp))

    def list_bystanders(self, rank: Position) -> list[Position]:
        """Return the prefill ranks that the decode rank ``rank`` must tell that their KV is not needed.

        No decode rank reads from them, so they would otherwise keep waiting for a request. Each is assigned to one decode rank.
        """
        ranks = [] if rank.pp else [Position(*each) for each in product(*map(range, self.prefill))]
        return [each for each in ranks[rank.tp :: self.routes.decode_tp_size] if not self.count_receivers(each)]

    def _choose_replica(self, decode_rank: int) -> int:
        return (decode_rank + self.rotation) % self.prefill.cp
