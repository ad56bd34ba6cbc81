"""The hand-offs of a round, and their scores against the best possible order. Pure (no I/O)."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

# The time for which each prompt of the burst occupies the link, in order of arrival.
_BURST_SECONDS = (0.4, 0.1, 0.2, 0.05, 0.1, 0.4, 0.025, 0.2, 0.05, 0.1, 0.4, 0.025)
# They arrive in separate engine steps, so that sorting one step's loads is not enough.
_GAP_SECONDS = 0.01
_SHORT_ARRIVALS = (0.4, 0.7, 1.0, 1.3)


class Job(NamedTuple):
    """A hand-off that is requested ``arrival`` seconds into the round, and would take ``link_seconds`` at the link's rate."""

    arrival: float
    num_blocks: int
    link_seconds: float
    is_short: bool = False


@dataclass(frozen=True, slots=True)
class Score:
    """The result of one round.

    Attributes:
        link_share: The payload divided by what the link could carry until the last hand-off ended.
        mean_seconds: The mean time from a hand-off's arrival until all its ranks have it.
        ratio_to_best: That mean, divided by the lowest that any order achieves at the link's rate.
        short_wait_ms: The mean time of the short hand-offs, less what their own bytes take at the link's rate.
        seconds: The time of each hand-off, in order of arrival.
    """

    link_share: float
    mean_seconds: float
    ratio_to_best: float
    short_wait_ms: float
    seconds: tuple[float, ...]


def list_jobs(block_seconds: float) -> list[Job]:
    """Return a burst of prompts and the short ones that follow, for a link that carries one block in ``block_seconds``."""
    jobs = []
    for index, seconds in enumerate(_BURST_SECONDS):
        num_blocks = math.ceil(seconds / block_seconds)
        jobs.append(Job(index * _GAP_SECONDS, num_blocks, num_blocks * block_seconds))
    return jobs + [Job(arrival, 1, block_seconds, is_short=True) for arrival in _SHORT_ARRIVALS]


def compute_best_mean(jobs: Sequence[Job]) -> float:
    """Return the mean completion time under shortest remaining processing time first (SRPT), which no schedule beats."""
    remaining = {index: job.link_seconds for index, job in enumerate(jobs)}
    now = 0.0
    total = 0.0
    while remaining:
        next_arrival = min((job.arrival for job in jobs if job.arrival > now), default=math.inf)
        arrived = [index for index in remaining if jobs[index].arrival <= now]
        shortest = min(arrived, key=remaining.__getitem__, default=None)
        if shortest is None:
            now = next_arrival
        elif now + remaining[shortest] > next_arrival:
            remaining[shortest] -= next_arrival - now
            now = next_arrival
        else:
            now += remaining.pop(shortest)
            total += now - jobs[shortest].arrival
    return total / len(jobs)


def score_round(jobs: Sequence[Job], ends: Sequence[float]) -> Score:
    """Score a round whose hand-offs ended ``ends`` seconds after its start."""
    seconds = tuple(end - job.arrival for job, end in zip(jobs, ends, strict=True))
    waits = [elapsed - job.link_seconds for job, elapsed in zip(jobs, seconds, strict=True) if job.is_short]
    mean_seconds = statistics.fmean(seconds)
    return Score(
        link_share=sum(job.link_seconds for job in jobs) / max(ends),
        mean_seconds=mean_seconds,
        ratio_to_best=mean_seconds / compute_best_mean(jobs),
        short_wait_ms=statistics.fmean(waits) * 1e3,
        seconds=seconds,
    )
