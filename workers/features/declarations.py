"""The objects with which an engine adapter declares its core and its features.

The start-up check, the ``KVFERRY_FEATURES`` setting and the report to routers are derived from them, so a module that declares
them must be importable without the engine.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.engine_check import Need

_Method = TypeVar("_Method", bound=Callable[..., object])


class FeatureUnavailableError(Exception):
    """Raised by a feature's ``start``, before it has patched anything, if the feature does not fit this engine.

    The arguments are those of :func:`~kvferry.workers.features.report_off`.
    """

    def __init__(self, reason: str, *, is_expected: bool = False) -> None:
        super().__init__(reason)
        self.is_expected = is_expected


class Hooks:
    """The base of the objects through which features receive the core's events.

    A direct subclass declares the events of one place as methods. A feature derives from that class, and overrides those that
    it needs. Defining any other public method raises TypeError, unless it is marked with :func:`not_a_hook`.
    """

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        declaration = next(base for base in cls.__mro__ if Hooks in base.__bases__)
        events = [name for name in vars(declaration) if not name.startswith("_")]
        for name, member in vars(cls).items():
            if name.startswith("_") or name in events or getattr(member, "is_not_a_hook", False):
                continue
            raise TypeError(
                f"{cls.__name__}.{name} is not a hook of {declaration.__name__}, which has {', '.join(events)}. "
                "Correct its name, or mark it with @not_a_hook."
            )


def not_a_hook(method: _Method) -> _Method:
    """Mark a public method of a :class:`Hooks` class that other features call, and the core does not."""
    vars(method)["is_not_a_hook"] = True
    return method


@dataclass(frozen=True, slots=True)
class LateFunction:
    """A function or class whose module is imported when it is called."""

    module: str
    name: str

    def load(self) -> Any:
        return getattr(importlib.import_module(self.module), self.name)

    def __call__(self, *args: object) -> Any:
        return self.load()(*args)


class LateModule:
    """Stands in for a module that starts features. Each public attribute is a :class:`LateFunction`.

    Such a module may import names that the engine lacks, so it must wait for the start-up check. Import it under
    ``if TYPE_CHECKING``, for mypy and editors, and bind the same name to a ``LateModule`` under ``else``.
    """

    def __init__(self, module: str) -> None:
        self._module = module

    def __getattr__(self, name: str) -> LateFunction:
        if name.startswith("_"):
            raise AttributeError(name)
        return LateFunction(self._module, name)


@dataclass(frozen=True, slots=True)
class Patch:
    """An attribute of an engine's module, class or object that kvferry wraps, replaces or adds.

    Attributes:
        target: The attribute, written like the name of a :class:`Need`. The start-up check requires it.
        reason: Why it is patched, as a phrase that starts with "to".
        replacement: The public hook that would make the patch unnecessary, as a noun phrase.
        since: As in :class:`Need`.
        is_optional: As in :class:`Need`. An attribute that kvferry adds is optional too.
    """

    target: str
    reason: str
    replacement: str
    since: str = ""
    is_optional: bool = False

    @property
    def need(self) -> Need:
        return Need(self.target, self.reason, since=self.since, is_optional=self.is_optional)


@dataclass(frozen=True, slots=True)
class Part:
    """What the core or a feature does in one place of the engine.

    Attributes:
        place: The adapter's name for a kind of process, or for a moment of its start-up. Each place checks only its own parts,
            because importing the modules of another process is slow and can initialize CUDA.
        needs: The engine's names that the part imports, reads, probes or finds on the stack, besides those of the core.
        start: Installs the part. It gets the place's context, and returns the feature's hooks, if it has any.
        guard: Runs instead of ``start`` if the feature is off, with the context and the reason. It raises ConfigError if the
            engine could then give wrong results. It may return hooks that stand in for the feature's, and patches nothing.
    """

    place: str
    needs: tuple[Need, ...] = ()
    patches: tuple[Patch, ...] = ()
    start: Callable[[Any], Hooks | None] | None = None
    guard: Callable[[Any, str], Hooks | None] | None = None


@dataclass(frozen=True, slots=True)
class Feature:
    """Something that an adapter adds to its core, and that can be switched off.

    Attributes:
        without: What the user loses while it is off, or what the core then refuses, in complete sentences.
        parts: At most one for each place.
        needs: The names that every place checks, so that processes that must agree on the feature do.
        requires: The features without which this one is off. They come earlier in the adapter's list.
    """

    name: OptionalFeature
    without: str
    parts: tuple[Part, ...]
    needs: tuple[Need, ...] = ()
    requires: tuple[OptionalFeature, ...] = ()

    def find_part(self, place: str) -> Part | None:
        return next((part for part in self.parts if part.place == place), None)


@dataclass(frozen=True, slots=True)
class EngineAdapter:
    """All that kvferry uses of one engine.

    Attributes:
        engine: The engine's name in messages.
        package: The name of its distribution and of its top-level module.
        tested: The tested minor versions.
        core: The parts without which the engine refuses to start.
        features: The features, in the order in which they start and their hooks run.
    """

    engine: str
    package: str
    tested: tuple[str, ...]
    core: tuple[Part, ...]
    features: tuple[Feature, ...]

    def __post_init__(self) -> None:
        earlier: set[OptionalFeature] = set()
        for feature in self.features:
            if feature.name in earlier or not earlier.issuperset(feature.requires):
                raise ValueError(f"the feature {feature.name} must be listed once, after those that it requires")
            if len({part.place for part in feature.parts}) < len(feature.parts):
                raise ValueError(f"the feature {feature.name} has several parts for one place")
            earlier.add(feature.name)


def declare_needs(
    purpose: str, names_by_prefix: Mapping[str, str], *, since: str = "", is_optional: bool = False
) -> tuple[Need, ...]:
    """Return a need for each of the space-separated names after each prefix. ``name>=0.36`` sets one name's ``since``."""
    needs: list[Need] = []
    for prefix, names in names_by_prefix.items():
        for word in names.split():
            name, _, first = word.partition(">=")
            needs.append(Need(prefix + name, purpose, since=first or since, is_optional=is_optional))
    return tuple(needs)


def list_needs(parts: Iterable[Part]) -> list[Need]:
    """Return the needs of ``parts``, including the targets of their patches."""
    needs: list[Need] = []
    for part in parts:
        needs += part.needs
        needs += (patch.need for patch in part.patches)
    return needs
