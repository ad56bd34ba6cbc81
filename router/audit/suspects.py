"""Decides whether the audit's findings justify withdrawing an instance, which also costs the fleet all KV of its model. Pure.

The audit's thresholds are estimates. A prompt that exceeds them once does so whenever it is repeated, so an instance must be
wrong on several independent prompts. And GPUs fail one at a time, whereas a threshold that is too tight accuses many instances.
"""

from __future__ import annotations

import hashlib
from array import array
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from msgspec import Struct

from kvferry.common.protocol.sketches import WrongPage
from kvferry.common.values import format_count
from kvferry.types import Role

EVIDENCE_SECONDS = 3600.0
_MIN_PROMPTS = 3
_INSTANCES_PER_SUSPECT = 10
_MIN_STEP_TOKENS = 16


class Evidence(Struct, frozen=True):
    """A confirmed finding that an instance has computed wrong KV. Routers share these, so only add optional fields.

    Attributes:
        prefixes: See :func:`hash_opening`.
        stamp: Unix microseconds, as of a withdrawal.
    """

    label: str
    model: str
    role: Role
    prefixes: tuple[bytes, ...]
    stamp: int


@dataclass(frozen=True, slots=True)
class Member:
    """An instance of the model in question.

    Attributes:
        is_essential: The model cannot be served without it.
        is_withdrawn_by_audit: An audit's withdrawal keeps it out of service.
        last_withdrawal: The stamp of its latest withdrawal for any cause, which has settled all earlier evidence.
    """

    label: str
    role: Role
    is_essential: bool = False
    is_withdrawn_by_audit: bool = False
    last_withdrawal: int = 0


def hash_opening(tokens: Sequence[int], page: WrongPage, key: bytes) -> tuple[bytes, ...]:
    """Hash ever longer prefixes of a prompt, up to the end of its first wrong page.

    Two findings depend on each other if the hashes of one start with those of the other. The prompt's last eighth is left out,
    because a conversation's next turn may replace it. ``key`` keeps readers of the directory from testing guesses of a prompt.
    """
    max_tokens = len(tokens) - len(tokens) // 8
    if not page.part.is_state:  # A recurrent state depends on the whole prompt.
        max_tokens = min(max_tokens, page.first_token + page.part.block_tokens)
    digest = hashlib.blake2b(array("q", tokens[:_MIN_STEP_TOKENS]), key=key, digest_size=8)
    prefixes = [digest.digest()]
    start = _MIN_STEP_TOKENS
    while (end := start + max(_MIN_STEP_TOKENS, start // 8)) <= max_tokens:
        digest.update(array("q", tokens[start:end]))
        prefixes.append(digest.digest())
        start = end
    return tuple(prefixes)


def find_objection(accused: Member, members: Collection[Member], evidence: Collection[Evidence]) -> str:
    """Return why an instance stays in service, or "" if it should be withdrawn. The arguments cover one model."""
    suspects = {each.label: each.role for each in evidence}
    suspects |= {each.label: each.role for each in members if each.is_withdrawn_by_audit}
    # The role is also judged alone, because a few prefill instances may compute all prompts of a large fleet.
    for roles in (set(Role), {accused.role}):
        labels = {label for label, role in suspects.items() if role in roles}
        num_instances = len(labels | {each.label for each in members if each.role in roles})
        if len(labels) > max(1, num_instances // _INSTANCES_PER_SUSPECT):
            return (
                f"audits have blamed {len(labels)} of {num_instances} instances, so their threshold is more likely at fault. "
                "Run `kvferry verify`"
            )
    own = [each for each in evidence if each.label == accused.label and each.stamp > accused.last_withdrawal]
    num_prompts = _count_independent(own)
    if num_prompts < _MIN_PROMPTS:
        return f"it was wrong on {format_count(num_prompts, 'independent prompt')} within an hour, and that takes {_MIN_PROMPTS}"
    if accused.is_essential:
        return "its model cannot be served without it. Run `kvferry verify`"
    return ""


def _count_independent(evidence: Collection[Evidence]) -> int:
    """Count the openings that extend no other."""
    ends = {each.prefixes[-1] for each in evidence}
    return len({each.prefixes[-1] for each in evidence if ends.isdisjoint(each.prefixes[:-1])})
