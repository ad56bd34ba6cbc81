"""Engine instances as the router sees them, whatever their backend. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from kvferry.common.protocol.formats import DRAFTER_HINT, NO_DRAFTER, find_causes, find_handoff_differences, suggest_fix
from kvferry.common.protocol.generation import REFERENCE
from kvferry.errors import FingerprintMismatchError, KvferryError, LayoutMismatchError
from kvferry.keys import Fingerprint
from kvferry.layout import FieldDifference, Layout, differences, render_differences
from kvferry.node import HandoffFormat, NodeInfo
from kvferry.types import Role

SGLANG = "sglang"
VLLM = "vllm"

ANY_MODEL = ""
"""The model name of an instance whose models are unknown. Such an instance is a candidate for every request."""

_WITHOUT_DRAFTER = f"--speculative-algorithm={NO_DRAFTER}"


@dataclass(frozen=True, slots=True)
class KvFormat:
    """A compatibility class: what the router knows about an instance's KV. Unknown properties match anything.

    Attributes:
        is_local: The KV takes part in no hand-off, as that of an SGLang server without ``--disaggregation-mode``.
    """

    fingerprint: Fingerprint | None = None
    layout: Layout | None = None
    settings: tuple[tuple[str, str], ...] = ()
    engine: str = REFERENCE
    kv_settings: tuple[str, ...] = ()
    target_format: HandoffFormat | None = None
    resharded_format: HandoffFormat | None = None
    is_local: bool = False

    def find_mismatch(self, other: KvFormat, what: str = "") -> KvferryError | None:
        """Return an error that starts with ``what`` and lists the differences, or None if a hand-off can work."""
        return self._adapt_to(other)._compare(other._adapt_to(self), what)

    def can_move_to(self, other: KvFormat) -> bool:
        """Return whether a running request's KV fits another instance. Unlike a hand-off, a move cannot omit a drafter's."""
        return not (self.is_local or other.is_local) and self._compare(other, "") is None

    def _adapt_to(self, other: KvFormat) -> KvFormat:
        """Return the format in which this instance receives KV from ``other``."""
        target = self.target_format
        if target is None or _WITHOUT_DRAFTER not in other.kv_settings:
            return self
        kv_settings = tuple(each for each in self.kv_settings if not each.startswith("--speculative-"))
        return replace(self, fingerprint=target.fingerprint, layout=target.layout, kv_settings=kv_settings)

    def _with_format(self, chosen: HandoffFormat) -> KvFormat:
        return replace(self, fingerprint=chosen.fingerprint, layout=chosen.layout, resharded_format=None)

    def _compare(self, other: KvFormat, what: str) -> KvferryError | None:
        if self == other:
            return None
        here = self.resharded_format
        there = other.resharded_format
        if here and there and here.layout.tp_size != there.layout.tp_size:
            return self._with_format(here)._compare(other._with_format(there), what)
        if self.fingerprint and other.fingerprint and (found := find_handoff_differences(self.fingerprint, other.fingerprint)):
            hint = "Give both the same model files, --load-format, weight updates and weight version."
            why, hint = self._explain(other, found, suggest_fix(found, hint))
            return FingerprintMismatchError(what, why=why, hint=hint)
        found = differences(self.layout, other.layout) if self.layout and other.layout else []
        theirs = dict(other.settings)
        # The fingerprints show whether the block sizes must match.
        if self.engine == VLLM and self.fingerprint and other.fingerprint:
            theirs.pop("block_size", None)
        found += [FieldDifference(name, ours, theirs[name]) for name, ours in self.settings if theirs.get(name, ours) != ours]
        if not found:
            return None
        is_lagging = all(each.field == "weight_version" for each in found)
        hint = "Give both the same weight update." if is_lagging else "Start both with the same settings."
        if self.engine != REFERENCE and found[0].field == "layers":  # Only a drafter adds layers to the same model.
            hint = DRAFTER_HINT
        why, hint = self._explain(other, found, hint)
        return LayoutMismatchError(what, why=why, hint=hint)

    def _explain(self, other: KvFormat, found: list[FieldDifference], hint: str) -> tuple[str, str]:
        """Return the reason and the hint for a mismatch. They lead with the flags that differ, if both engines announce them."""
        causes = find_causes(found, self.kv_settings, other.kv_settings)
        if not causes:
            return render_differences(found), hint
        flags = " and ".join(each.field for each in causes)
        return f"{render_differences(causes)} ({render_differences(found)})", f"Start both with the same {flags}."


@dataclass(frozen=True, slots=True)
class Instance:
    """An engine that takes requests.

    Attributes:
        name: The redacted URL of its API server, which is unique and safe to log.
        models: Names of the models and adapters that it serves.
        node: Its daemon's announcement, if it was discovered through the directory.
        rack: Its topology label, if any. Transfers between racks share the uplinks of both.
        can_resume: It has the plug-in with which it records streams and resumes those of others.
        can_prove: Its trails name their computation, and it refuses a trail whose computation it cannot continue.
        nvlink_domain: The NVLink domain of its first rank, if its ``device_path`` lets hand-offs use NVLink.
    """

    name: str
    role: Role
    models: tuple[str, ...] = (ANY_MODEL,)
    kv_format: KvFormat = KvFormat()
    node: NodeInfo | None = None
    rack: str = ""
    can_resume: bool = False
    can_prove: bool = False
    nvlink_domain: str = ""

    def shares_nvlink(self, other: Instance) -> bool:
        return bool(self.nvlink_domain) and self.nvlink_domain == other.nvlink_domain

    @property
    def serves_alone(self) -> bool:
        """Whether it serves whole requests, and is never paired with another instance."""
        return self.kv_format.is_local

    @property
    def label(self) -> str:
        """The name of its sidecar, which is stable across restarts, or else its own."""
        return self.node.address.node if self.node else self.name


@dataclass(frozen=True, slots=True)
class Pair:
    """The instances that serve one request. They may be the same instance.

    Attributes:
        key: Their names.
        is_aggregated: Whether this is one instance that works without a hand-off.
    """

    prefill: Instance
    decode: Instance
    key: tuple[str, str] = field(init=False, repr=False, compare=False)
    is_aggregated: bool = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "key", (self.prefill.name, self.decode.name))
        object.__setattr__(self, "is_aggregated", self.prefill.name == self.decode.name)

    @property
    def model(self) -> str:
        return self.decode.models[0]

    def __str__(self) -> str:
        return self.decode.name if self.is_aggregated else f"{self.prefill.name} → {self.decode.name}"
