"""Value types of options: data-path policies, quotas and enumerations."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import ClassVar

from kvferry.common import values
from kvferry.common.values import format_size, name_list, parse_size
from kvferry.keys import Namespace
from kvferry.layout import Layout
from kvferry.types import Path as DataPath


@dataclass(frozen=True, slots=True)
class PathPolicy:
    """The data paths that a daemon may use, in order of preference. It uses the first one that reaches the peer.

    ``AUTO`` selects shm on the same host, then rdma if both sides have devices that reach each other, then tcp.
    """

    paths: tuple[DataPath, ...]

    AUTO: ClassVar[PathPolicy]
    SHM: ClassVar[PathPolicy]
    TCP: ClassVar[PathPolicy]

    @staticmethod
    def parse(text: str) -> PathPolicy:
        """Parse ``auto``, ``PATH``, ``require=PATH``, ``prefer=PATH`` or ``allow=PATH,PATH``. Raises ValueError otherwise."""
        verb, equals, names = (part.strip() for part in text.lower().rpartition("="))
        if names == "auto" and not equals:
            return PathPolicy.AUTO
        known = {path.value: path for path in PathPolicy.AUTO.paths}
        paths = [known.get(name) for name in name_list(names)]
        found = tuple(dict.fromkeys(path for path in paths if path is not None))
        max_paths = len(known) if verb == "allow" else 1
        if None in paths or not 1 <= len(found) <= max_paths or verb not in ("allow", "prefer", "require" if equals else ""):
            raise ValueError("expected auto, shm, rdma, tcp, require=PATH, prefer=PATH or allow=PATH,PATH")
        others = tuple(path for path in PathPolicy.AUTO.paths if path not in found) if verb == "prefer" else ()
        return PathPolicy(found + others)

    def __str__(self) -> str:
        """Format the policy so that :meth:`parse` reads it back."""
        if self == PathPolicy.AUTO:
            return "auto"
        names = ",".join(path.value for path in self.paths)
        return names if len(self.paths) == 1 else f"allow={names}"


PathPolicy.AUTO = PathPolicy((DataPath.SHM, DataPath.RDMA, DataPath.TCP))
PathPolicy.SHM = PathPolicy((DataPath.SHM,))
PathPolicy.TCP = PathPolicy((DataPath.TCP,))


@dataclass(frozen=True, slots=True)
class Quota:
    """A limit on one namespace's use of each pool: ``bytes`` or, if that is 0, the fraction ``share`` of the pool."""

    namespace: Namespace
    bytes: int = 0
    share: float = 0.0

    @staticmethod
    def parse(text: str) -> Quota:
        """Parse ``NAME=SIZE`` or ``NAME=PERCENT%``. Raises ValueError otherwise."""
        name, limit = values.parse_pair(text, "acme=2GiB or acme=10%")
        if not limit.endswith("%"):
            return Quota(Namespace(name), bytes=parse_size(limit))
        share = values.parse_number(limit[:-1]) / 100
        if not 0 < share <= 1:
            raise ValueError("a percentage must be greater than 0% and at most 100%")
        return Quota(Namespace(name), share=share)

    def blocks(self, layout: Layout) -> int:
        """Return the limit as a number of blocks in a pool with this layout."""
        return self.bytes // layout.block_bytes if self.bytes else int(self.share * layout.blocks)

    def __str__(self) -> str:
        """Format the quota so that :meth:`parse` reads it back."""
        limit = f"{100 * self.share:.12g}%" if self.share and not self.bytes else format_size(self.bytes)
        return f"{self.namespace}={limit}"


@dataclass(frozen=True, slots=True)
class Bandwidth:
    """A namespace's weight in the fair queue of a link. Namespaces without an entry have weight 1."""

    namespace: Namespace
    weight: float

    @staticmethod
    def parse(text: str) -> Bandwidth:
        """Parse ``NAME=WEIGHT``. Raises ValueError otherwise."""
        name, number = values.parse_pair(text, "acme=3 or batch=0.5")
        weight = values.parse_number(number)
        if not weight:
            raise ValueError("a weight must be greater than 0")
        return Bandwidth(Namespace(name), weight)

    def __str__(self) -> str:
        """Format the weight so that :meth:`parse` reads it back."""
        return f"{self.namespace}={self.weight:.12g}"


class Placement(Enum):
    """How the router selects instances for a request."""

    PREFIX = "prefix"
    """Prefer the instance with the longest cached prefix, unless others are less loaded."""
    LOAD = "load"
    """Select the instance with the fewest requests in flight."""
    JOINT = "joint"
    """Select the pair or local prefill with the lowest predicted cost, without giving instances duties."""
    AUTO = "auto"
    """``PREFIX`` until the engines have been timed, then the lowest predicted cost, with duties."""


class Engine(Enum):
    """The inference engine of a local cluster. ``REFERENCE`` and ``TORCH`` are the same member."""

    TORCH = "torch"
    VLLM = "vllm"
    SGLANG = "sglang"
    REFERENCE = TORCH
