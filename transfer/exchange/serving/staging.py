"""Tracks the copies from the GPU to host memory that the prefill rank makes for requests."""

from __future__ import annotations

from itertools import count

from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.reading import Run
from kvferry.transfer.exchange.serving.records import OfferRecord, Outbox, SendRecord


class StagingJobs:
    """Starts and ends staging jobs. A request has at most two: one for its current part, and one for the next."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._numbers = count(1)
        self._awaited: dict[int, SendRecord] = {}

    def is_awaited(self, job: int) -> bool:
        return job in self._awaited

    def start(self, send: SendRecord, offer: OfferRecord, runs: list[Run], *, is_computed: bool = False) -> int:
        """Ask the rank to stage the block ranges ``runs``, and return the job's number."""
        job = next(self._numbers)
        self._awaited[job] = send
        self._outbox.notify_rank(offer, m.Stage(offer.terms.key, job, tuple(runs), send.request.pieces, is_computed))
        return job

    def take_finished(self, job: int) -> SendRecord | None:
        """Return the request for which the rank has finished a job, unless that request has ended."""
        return self._awaited.pop(job, None)

    def release(self, offer: OfferRecord, job: int) -> None:
        """Let the rank free a job's slots."""
        self._awaited.pop(job, None)
        self._outbox.notify_rank(offer, m.Unstage(offer.terms.key, job))
