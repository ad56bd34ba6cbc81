"""Attributes cache misses to a different namespace, model fingerprint or block size. Pure.

Block keys are hashes and do not reveal why they differ. Instead, the worker that has the prompt computes its keys under each
alternative, and every pool is searched for them. This needs access to the daemons' control API, which tenants do not have.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from kvferry.keys import Fingerprint, Namespace, fingerprint_differences
from kvferry.layout import render_differences
from kvferry.node import WorkerInfo
from kvferry.stored import LookupPart, MissReason


@dataclass(frozen=True, slots=True)
class Guess:
    """Alternative key parameters to search with, and the miss reason to report if they produce a hit."""

    reason: MissReason
    detail: str
    namespace: Namespace
    fingerprint: Fingerprint
    block_tokens: int


@dataclass(frozen=True, slots=True)
class Sighting:
    """A hit for ``guess``: ``node`` has cached the first ``tokens`` tokens of the prompt under its parameters."""

    guess: Guess
    node: str
    tokens: int


def guesses(
    namespace: Namespace, asked: WorkerInfo, namespaces: Collection[Namespace], workers: Collection[WorkerInfo]
) -> tuple[Guess, ...]:
    """Return the alternatives to a lookup by worker ``asked`` in ``namespace``: each other namespace, model and block size."""
    ours = asked.fingerprint
    size = asked.layout.block_tokens
    found = [
        Guess(MissReason.NAMESPACE, f"stored for tenant {other!r}", other, ours, size)
        for other in sorted(set(namespaces) - {namespace})
    ]
    for worker in workers:
        theirs = worker.fingerprint
        their_size = worker.layout.block_tokens
        if theirs != ours:
            fields = render_differences(fingerprint_differences(ours, theirs))
            found.append(Guess(MissReason.FINGERPRINT, f"stored by another model: {fields}", namespace, theirs, their_size))
        elif their_size != size:
            found.append(Guess(MissReason.LAYOUT, f"stored in blocks of {their_size} tokens", namespace, ours, their_size))
    return tuple(dict.fromkeys(found))


def refined(parts: Sequence[LookupPart], block_tokens: int, seen: Sequence[Sighting]) -> tuple[LookupPart, ...]:
    """Return ``parts`` with NEVER_STORED replaced by a specific reason for the blocks that the longest hit in ``seen`` covers."""
    best = max(seen, key=lambda sighting: sighting.tokens, default=None)
    covered = best.tokens // block_tokens if best else 0
    result: list[LookupPart] = []
    for part in parts:
        num_matched = min(max(covered - part.first, 0), part.blocks) if part.missed is MissReason.NEVER_STORED else 0
        if best is not None and num_matched:
            result.append(LookupPart(part.first, num_matched, best.guess.reason, f"{best.guess.detail}, at {best.node}"))
        if num_matched < part.blocks:
            result.append(replace(part, first=part.first + num_matched, blocks=part.blocks - num_matched))
    return tuple(result)
