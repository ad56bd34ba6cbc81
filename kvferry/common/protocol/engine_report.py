"""The body of ``/health`` in which a vLLM instance reports its steps, adapters and settings on request. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

import msgspec

from kvferry.common.protocol.steps import StepTotals, is_plausible

REPORT_HEADER = "x-kvferry-report"
# The field of ``kv_transfer_params`` by which a router names a request for the report.
ATTEMPT_ID = "attempt_id"

_MAX_BYTES = 1 << 20
_MAX_CHARS = 80
_StepClass = Annotated[int, msgspec.Meta(ge=-32, le=32)]
_ShortText = Annotated[str, msgspec.Meta(max_length=_MAX_CHARS)]


class EngineReport(msgspec.Struct, frozen=True):
    """The state of one data-parallel rank, or of all together. Peers of other releases read this, so only add optional fields.

    Attributes:
        epoch: A number that changes when the sums restart, or 0 if no rank has responded yet.
        steps: The sums of a ``StepMeter``.
        adapters: Those of the running and waiting requests.
        max_adapters: The number of different adapters in one rank's batch, or 0 without LoRA.
        settings: Those that affect its speed, by the name under which operators see them.
        waiting_adapters: Those of ``adapters`` that no running request of a rank has.
        waiting_attempts: The ``ATTEMPT_ID`` of the latest requests that have started none of their samples.
    """

    epoch: int
    steps: dict[_StepClass, StepTotals] = {}
    adapters: frozenset[str] = frozenset()
    max_adapters: Annotated[int, msgspec.Meta(ge=0, le=1 << 20)] = 0
    settings: Annotated[dict[_ShortText, _ShortText], msgspec.Meta(max_length=64)] = {}
    waiting_adapters: frozenset[str] = frozenset()
    waiting_attempts: frozenset[str] = frozenset()

    def encode(self) -> bytes:
        return msgspec.json.encode(self)

    def count_steps(self) -> float:
        return sum(each.num_steps for each in self.steps.values())


_decode = msgspec.json.Decoder(EngineReport).decode


def format_settings(settings: Mapping[str, object]) -> dict[str, str]:
    """Return an engine's settings as operators see them."""
    return {name: "set" if value is True else str(value or "unset")[:_MAX_CHARS] for name, value in settings.items()}


def parse_engine_report(body: bytes | str) -> EngineReport | None:
    """Return a report without its implausible steps, or None if it is missing or malformed."""
    if not 0 < len(body) <= _MAX_BYTES:
        return None
    try:
        report = _decode(body)
    except (msgspec.DecodeError, ValueError, RecursionError):
        return None
    steps = {key: totals for key, totals in report.steps.items() if is_plausible(totals)}
    return msgspec.structs.replace(report, steps=steps)
