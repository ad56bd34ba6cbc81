"""Declares what kvferry needs of SGLang, and checks the core's part of that. It can be imported without SGLang.

``core`` has what hand-offs and the store cannot do without. Like the features, it refers to the moments of SGLang's start-up in
``places``, and to the lists of SGLang's names in ``needs``.
"""

from __future__ import annotations

from functools import cache

from kvferry.workers.features.feature_set import check_core
from kvferry.workers.sglang.checks.core import CORE
from kvferry.workers.sglang.checks.places import Place


@cache
def require_core(place: Place) -> None:
    """Raise ConfigError unless SGLang has all that the core uses in ``place``. Successful checks are cached."""
    check_core(CORE, place, checks_version=True)
