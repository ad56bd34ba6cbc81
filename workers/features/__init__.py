"""Starts an engine adapter's features, and tells the routers which are off, and why.

Start with ``declarations``, which has the objects that describe a core and its features. ``selection`` parses the setting that
chooses among them, and ``feature_set`` checks and starts them in a process.

Any thread of any of the engine's processes may call :func:`report_off`. ``journal`` shares the reports between those processes,
and ``route`` serves them to routers.
"""

from __future__ import annotations

import logging

from kvferry.common.protocol.features import MAX_REASON_LENGTH, FeatureOff, OptionalFeature
from kvferry.common.redact import redact
from kvferry.workers.features.journal import find_journal, open_journal

log = logging.getLogger(__name__)


def report_off(feature: OptionalFeature, reason: str, *, is_expected: bool = False) -> None:
    """Report and log that this process runs without ``feature``. This replaces its earlier report, and a repeat does nothing.

    Args:
        reason: A clause that can follow "because". It must not quote a request.
        is_expected: It follows from the model or from a documented setting. Routers show it, but no alert fires.
    """
    off = FeatureOff(feature.value, redact(reason)[:MAX_REASON_LENGTH], is_expected)
    if open_journal().record(feature.value, off):
        log.log(logging.INFO if is_expected else logging.WARNING, "the feature %s is off, because %s", feature.value, off.reason)


def report_on(feature: OptionalFeature) -> None:
    """Withdraw this process's report that ``feature`` is off, if there is one."""
    journal = find_journal()
    if journal and journal.record(feature.value, None):
        log.info("the feature %s is on again", feature.value)
