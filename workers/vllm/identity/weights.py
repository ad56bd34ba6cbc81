"""Tracks which model weights each rank has loaded, and combines the ranks' reports in the scheduler. Pure (no I/O).

Weights are updated in the workers, and the scheduler learns of that only after the next step. It may thus plan a step's KV
transfers for outdated weights. To detect this, each step names the latest report that the scheduler had from each rank
(:class:`WeightView`). A rank whose weights have changed since then fails that step's hand-offs and KV store accesses.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from enum import StrEnum

from kvferry.common.protocol.digest import hash_values
from kvferry.common.protocol.weight_status import CHECKPOINT_VERSION, WeightStatus

_MAX_VERSION_CHARS = 200


class Origin(StrEnum):
    """The source of the ID by which engines tell whether they run the same model weights."""

    CHECKPOINT = "checkpoint"
    TENSORS = "tensors"
    VERSION = "version"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class WeightIdentity:
    """Names a set of weights in the same way on every engine that holds it.

    Attributes:
        value: The checkpoint's revision, the digest of the loaded tensors, the operator's version, or why none of them is known.
    """

    origin: Origin
    value: str

    def __str__(self) -> str:
        return f"{self.origin}: {self.value}"

    @property
    def status(self) -> WeightStatus:
        """How routers know these weights. Two identified ones get different versions only if they refuse each other's KV."""
        if self.origin is Origin.CHECKPOINT:
            return WeightStatus(CHECKPOINT_VERSION, checkpoint=self.value)
        salt = self.salt or ""
        return WeightStatus(salt if len(salt) <= _MAX_VERSION_CHARS else hash_values(salt))

    @property
    def salt(self) -> str | None:
        """The text that is hashed into store keys and hand-off digests to keep the KV of different weights apart.

        It is None if the weights are unknown.

        It is empty for weights from checkpoint files, because the engine's fingerprint already includes the hash of those files.
        """
        if self.origin is Origin.UNKNOWN:
            return None
        return "" if self.origin is Origin.CHECKPOINT else f"{self.origin}:{self.value}"


def unknown(reason: str) -> WeightIdentity:
    """Return the identity of weights whose KV must not be shared."""
    return WeightIdentity(Origin.UNKNOWN, reason)


PENDING = unknown("the checkpoint's digest is still being computed")


@dataclass(slots=True)
class Update:
    """The tensors that passed through the model's ``load_weights`` in one weight update.

    Attributes:
        checksums: The checksum of each tensor, by its name in the checkpoint.
        patched: Tensors that were only partly written, so that their content also depends on the previous weights.
        parameters: The model parameters that ``load_weights`` reported as loaded.
    """

    checksums: dict[str, str] = field(default_factory=dict)
    patched: set[str] = field(default_factory=set)
    parameters: set[str] = field(default_factory=set)

    def add(self, name: str, checksum: str, *, is_patch: bool = False) -> None:
        """Record the checksum of a tensor that this weight update has loaded. ``is_patch`` marks a partial overwrite."""
        if is_patch:
            self.checksums[name] = hash_values(self.checksums.get(name), checksum)
            self.patched.add(name)
        else:
            self.checksums[name] = checksum
            self.patched.discard(name)


class WeightHistory:
    """Derives the current weight identity of one rank from the updates that it has loaded.

    Args:
        identity: The identity of the weights loaded at start.
        tensor_names: All tensor names of the model's checkpoint; empty if it has no readable checkpoint.
        parameter_names: All parameter names of the model.
    """

    def __init__(self, identity: WeightIdentity, tensor_names: Collection[str], parameter_names: Collection[str]) -> None:
        self._tensor_names = frozenset(tensor_names)
        self._parameter_names = frozenset(parameter_names)
        self.reset(identity)

    def reset(self, identity: WeightIdentity) -> None:
        """Set the identity and forget earlier updates."""
        self.identity = identity
        self._base = identity  # The identity of the weights before the latest partial update.
        self._overlaid: set[str] = set()  # The names of the tensors that the latest partial weight update has written.

    def apply(self, update: Update) -> None:
        """Update the weight identity after a finished weight update. The order and chunking of its tensors do not matter.

        After an update of all tensors, the identity depends only on them. After a partial update, it also depends on the previous
        identity. If the update overwrites all tensors of the preceding partial update, that one is left out, so that an engine
        that missed some training steps gets the same identity as its peers.
        """
        if not update.checksums:
            return
        content = sorted(update.checksums.items())
        written = update.checksums.keys() - update.patched
        if self._is_complete(update):
            self.reset(WeightIdentity(Origin.TENSORS, hash_values(content)))
        elif self.identity.origin is not Origin.UNKNOWN:
            if not self._overlaid <= written:
                self._base = self.identity
            self._overlaid = set(update.checksums)
            self.identity = WeightIdentity(Origin.TENSORS, hash_values(str(self._base), content))

    def _is_complete(self, update: Update) -> bool:
        if update.patched:
            return False
        missing = self._tensor_names - update.checksums.keys()
        if self._tensor_names and not missing:
            return True
        # An update can replace all weights even if it lacks some of the checkpoint's tensors, because the model ignores some,
        # such as draft layers. It counts as complete if vLLM reports every parameter as loaded, and no layer that it touches
        # lacks a tensor. The second test is needed because vLLM reports a fused parameter, such as qkv_proj, as loaded after any
        # one of its parts.
        has_gaps = _layers(name for name in missing if not name.endswith("inv_freq")) & _layers(update.checksums)
        return self._parameter_names <= update.parameters and not has_gaps


@dataclass(frozen=True, slots=True)
class WeightReport:
    """The state of one rank's weights, sent to the scheduler at start and whenever they may have changed.

    Attributes:
        sequence: Increases with each change of this rank's weights. It orders events inside one engine and is not an identity.
        num_checks: How many of the scheduler's requests to check the weights have been served.
        num_adapter_swaps: How often a LoRA adapter was replaced by different weights under the same name or ID.
    """

    rank: int
    identity: WeightIdentity
    sequence: int = 0
    num_checks: int = 0
    num_adapter_swaps: int = 0


@dataclass(frozen=True, slots=True)
class WeightView:
    """The weight versions for which the scheduler planned a step, so that a rank can detect a later weight update.

    Attributes:
        sequences: The version that each rank last reported. It increases whenever that rank's weights change.
        num_checks: How often the scheduler has asked the ranks to check whether their weights have changed.
    """

    sequences: tuple[int, ...] = ()
    num_checks: int = 0


class EngineWeights:
    """The weight identity of a whole engine. A rank's KV depends on the weights of every rank."""

    def __init__(self) -> None:
        self.identity = unknown("no rank has reported its weights yet")
        self.view = WeightView()
        self._num_expected = 0
        self._reports: dict[int, WeightReport] = {}

    @property
    def is_checking(self) -> bool:
        """Whether the scheduler is still waiting for some rank to report if its model weights have changed."""
        if len(self._reports) < self._num_expected:
            return True
        return any(report.num_checks < self.view.num_checks for report in self._reports.values())

    def expect(self, num_ranks: int) -> None:
        """Ask all ranks which weights they have loaded. This is needed if vLLM runs no connector handshake at start-up."""
        self._num_expected = num_ranks
        self.request_check()

    def request_check(self) -> None:
        """Ask every rank to report at the next engine step whether its model weights have changed."""
        self.view = WeightView(self.view.sequences, self.view.num_checks + 1)

    def update(self, reports: Iterable[WeightReport]) -> bool:
        """Apply the ranks' new weight reports, and return whether KV computed before them is now stale."""
        before = self._content()
        self._reports.update((report.rank, report) for report in reports)
        latest = [self._reports[rank] for rank in sorted(self._reports)]
        self.view = WeightView(tuple(report.sequence for report in latest), self.view.num_checks)
        self.identity = combine_identities([report.identity for report in latest])
        return self._content() != before

    def _content(self) -> tuple[WeightIdentity, int]:
        return self.identity, sum(report.num_adapter_swaps for report in self._reports.values())


def combine_identities(identities: list[WeightIdentity]) -> WeightIdentity:
    """Return the identity of an engine's weights, given those of its ranks in order."""
    for identity in identities:
        if identity.origin is Origin.UNKNOWN:
            return identity
    if len(set(identities)) == 1:
        return identities[0]
    return WeightIdentity(Origin.TENSORS, hash_values(*map(str, identities)))


def _layers(tensor_names: Iterable[str]) -> set[str]:
    """Return the numbered layers that the tensors belong to, such as ``model.layers.3.``."""
    return {match[0] for name in tensor_names if (match := re.match(r".*?\.\d+\.", name))}
