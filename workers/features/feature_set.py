"""Checks an engine against an adapter's declarations, starts the features that fit, and reports the others."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from types import MethodType
from typing import Concatenate, ParamSpec, TypeVar

from kvferry.common.protocol.features import FeatureOff, OptionalFeature
from kvferry.workers.engine_check import Need, check_engine, find_missing
from kvferry.workers.features import report_off
from kvferry.workers.features.declarations import EngineAdapter, Feature, FeatureUnavailableError, Hooks, Part, list_needs
from kvferry.workers.features.selection import VARIABLE, select_features

_Hooks = TypeVar("_Hooks", bound=Hooks)
_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")


class FeatureSet:
    """The features of one process. A feature that is off in one place stays off in those that start later.

    ``setting`` chooses the features, and defaults to ``KVFERRY_FEATURES``. Raises ConfigError if it is invalid.

    Attributes:
        chosen: The features that the setting chooses.
        left_out: The names of the features that the setting leaves out, and of those that require them.
    """

    def __init__(self, adapter: EngineAdapter, setting: str | None = None) -> None:
        self._adapter = adapter
        self._features = {feature.name: feature for feature in adapter.features}
        self.chosen = select_features(adapter, os.environ.get(VARIABLE, "") if setting is None else setting)
        self.left_out = _list_left_out(adapter, self.chosen)
        self._off: dict[OptionalFeature, FeatureOff] = {}
        self._started: set[OptionalFeature] = set()
        self._hooks: list[Hooks] = []

    def start(self, place: str, context: object) -> None:
        """Check and start the parts for ``place``, first the core's and then each feature's.

        Raises ConfigError if the engine lacks a name of the core, or a guard refuses. An unexpected error of a part is raised
        too, because the engine may be left half patched.
        """
        check_core(self._adapter, place)
        for core_part in self._adapter.core:
            if core_part.place == place:
                self._start_part(core_part, context)
        for feature in self._adapter.features:
            if part := feature.find_part(place):
                self._start_feature(feature, part, context)

    def find_obstacle(self, name: OptionalFeature, place: str) -> FeatureOff | None:
        """Return why a feature cannot start in ``place``, or None if it can. This starts and reports nothing."""
        if name in self._off:
            return self._off[name]
        if name not in self.chosen:
            return FeatureOff(name, f"{VARIABLE} leaves it out", expected=True)
        feature = self._features[name]
        for required in feature.requires:
            if obstacle := self.find_obstacle(required, place):
                return FeatureOff(name, f"it requires {required}, which is off because {obstacle.reason}", obstacle.expected)
        needs = [*feature.needs, *list_needs(part for part in feature.parts if part.place == place)]
        if missing := _find_missing(self._adapter, needs):
            return FeatureOff(name, f"this release of the engine lacks {missing[0].name}")
        return None

    def require(self, name: OptionalFeature, place: str) -> None:
        """Check a part that applies only to some engines, from a feature's ``start``. Raises FeatureUnavailableError."""
        if off := self.find_obstacle(name, place):
            raise FeatureUnavailableError(off.reason, is_expected=off.expected)

    def check_part(self, name: OptionalFeature, place: str) -> bool:
        """Return whether a part of a feature that only some models or routes need fits this engine, and report it if not."""
        obstacle = self.find_obstacle(name, place)
        if obstacle:
            report_off(name, obstacle.reason, is_expected=obstacle.expected)
        return obstacle is None

    def is_on(self, name: OptionalFeature) -> bool:
        """Return whether a feature has started in this process."""
        return name in self._started and name not in self._off

    def get_hooks(self, kind: type[_Hooks]) -> _Hooks:
        """Return the hooks of a feature that is on, by their class, for a feature that builds on it."""
        (hooks,) = (each for each in self._hooks if isinstance(each, kind))
        return hooks

    def list_handlers(
        self, hook: Callable[Concatenate[_Hooks, _Arguments], _Result]
    ) -> tuple[Callable[_Arguments, _Result], ...]:
        """Return the started parts' overrides of ``hook``, such as ``WorkerHooks.end_step``, in order. A hot path keeps them.

        Raises TypeError if a part has returned the hooks of another place.
        """
        handlers = []
        for hooks in self._hooks:
            if not any(hook in vars(base).values() for base in type(hooks).__mro__):
                raise TypeError(f"{type(hooks).__name__} must derive from the class that declares {hook.__qualname__}")
            handler = getattr(hooks, hook.__name__)
            if handler != MethodType(hook, hooks):
                handlers.append(handler)
        return tuple(handlers)

    def _start_feature(self, feature: Feature, part: Part, context: object) -> None:
        off = self.find_obstacle(feature.name, part.place)
        if off is None:
            try:
                self._start_part(part, context)
            except FeatureUnavailableError as error:
                off = FeatureOff(feature.name, str(error), error.is_expected)
            else:
                self._started.add(feature.name)
                return
        self._off[feature.name] = off
        report_off(feature.name, off.reason, is_expected=off.expected)
        if part.guard is not None and (hooks := part.guard(context, off.reason)) is not None:
            self._hooks.append(hooks)

    def _start_part(self, part: Part, context: object) -> None:
        if part.start is not None and (hooks := part.start(context)) is not None:
            self._hooks.append(hooks)


def check_core(adapter: EngineAdapter, place: str, *, checks_version: bool = False) -> None:
    """Raise ConfigError, which names what is missing, unless the engine has all that the core uses in ``place``.

    With ``checks_version``, also refuse a release that is too old, and warn about another untested one.
    """
    needs = list_needs(part for part in adapter.core if part.place == place)
    installed = find_version(adapter.package)
    if installed is not None and (checks_version or find_missing(needs, installed)):
        check_engine(adapter.engine, installed, adapter.tested, needs)


@cache
def find_version(package: str) -> str | None:
    """Return an engine's version, or None if it is only on the Python path and not installed. Its core is then not checked."""
    try:
        return version(package)
    except PackageNotFoundError:
        return None


def _list_left_out(adapter: EngineAdapter, chosen: frozenset[OptionalFeature]) -> frozenset[str]:
    left_out: set[str] = set()
    for feature in adapter.features:
        if feature.name not in chosen or not left_out.isdisjoint(feature.requires):
            left_out.add(feature.name.value)
    return frozenset(left_out)


def _find_missing(adapter: EngineAdapter, needs: list[Need]) -> list[Need]:
    return find_missing(needs, find_version(adapter.package) or "")
