"""Declares all that kvferry uses and patches in SGLang. This package imports neither SGLang nor the code that it describes.

``core`` has what hand-offs and the store cannot do without, and ``optional`` the features that can be switched off. Both refer to
the moments of SGLang's start-up in ``places``, and to the lists of SGLang's names in ``needs``.
"""

from __future__ import annotations

import os
from functools import cache

from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.features import report_off
from kvferry.workers.features.declarations import EngineAdapter
from kvferry.workers.features.feature_set import FeatureSet, check_core
from kvferry.workers.features.selection import VARIABLE, select_features
from kvferry.workers.sglang.features.core import CORE
from kvferry.workers.sglang.features.needs import TESTED
from kvferry.workers.sglang.features.optional import FEATURES
from kvferry.workers.sglang.features.places import Place

ADAPTER = EngineAdapter("SGLang", "sglang", TESTED, core=CORE, features=FEATURES)


@cache
def get_features() -> FeatureSet:
    """Return this process's features. Raises ConfigError if ``KVFERRY_FEATURES`` is invalid."""
    return FeatureSet(ADAPTER)


def list_chosen() -> frozenset[str]:
    """Return the names of the features that ``KVFERRY_FEATURES`` chooses."""
    return select_features(ADAPTER, os.environ.get(VARIABLE, ""))


@cache
def require_core(place: Place) -> None:
    """Raise ConfigError unless SGLang has all that the core uses in ``place``. Successful checks are cached."""
    check_core(ADAPTER, place, checks_version=True)


def check_part(feature: OptionalFeature, place: Place) -> bool:
    """Return whether a part of ``feature`` that only some models or routes need fits this SGLang, and report it if not."""
    obstacle = get_features().find_obstacle(feature, place)
    if obstacle:
        report_off(feature, obstacle.reason, is_expected=obstacle.expected)
    return obstacle is None
