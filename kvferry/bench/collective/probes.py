"""Finds slow ranks by timing one pair at a time. A collective's own times cannot, because every rank waits for the slowest."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist

from kvferry.bench.collective.group import Group
from kvferry.bench.collective.results import RankRate, rate_ranks

_NUM_ROUNDS = 3


def probe_ranks(group: Group, pairs: Sequence[tuple[int, int]], nbytes: int) -> list[RankRate]:
    """Rate the ranks by each pair's best round. Suspects get more rounds, so that a passing stall does not name a rank."""
    payload = torch.zeros(nbytes, dtype=torch.uint8, device=group.device)
    best: dict[tuple[int, int], float] = {}
    rates: list[RankRate] = []
    for number in range(2 * _NUM_ROUNDS):
        suspects = {each.rank for each in rates if each.is_slow}
        for pair in pairs:
            if number < _NUM_ROUNDS or suspects.intersection(pair):
                dist.barrier()
                if group.rank == pair[0]:
                    best[pair] = max(best.get(pair, 0.0), nbytes / _time_send(group, payload, pair[1]) / 1e9)
                elif group.rank == pair[1]:
                    _transfer(payload[:1], pair[0], send=True)
                    _transfer(payload, pair[0], send=False)
                    _transfer(payload[:1], pair[0], send=True)
        rates = rate_ranks({pair: rate for each in group.gather(best) for pair, rate in each.items()})
    return rates


def _time_send(group: Group, payload: torch.Tensor, peer: int) -> float:
    """Return the seconds from the receiver's ready message to its ACK."""

    def send() -> None:
        _transfer(payload, peer, send=True)
        _transfer(payload[:1], peer, send=False)

    _transfer(payload[:1], peer, send=False)
    return group.time_calls(send, 1)[0]


def _transfer(tensor: torch.Tensor, peer: int, *, send: bool) -> None:
    # The batched form uses the group's NCCL communicator instead of creating one for each pair.
    for work in dist.batch_isend_irecv([dist.P2POp(dist.isend if send else dist.irecv, tensor, peer)]):
        work.wait()
