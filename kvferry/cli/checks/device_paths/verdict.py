"""Turns the outcomes of the device paths into rows and a recommended setting. Pure."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum

from kvferry.cli.checks.row import CheckState, Row
from kvferry.types import DevicePath

PATHS = (DevicePath.STAGED, DevicePath.RDMA, DevicePath.NIXL)
"""The paths to test."""

_MIN_SPEEDUP = 1.2  # A direct path gives up checksums and exposes the whole cache, so it must be clearly faster.


class Engine(Enum):
    """The engine whose cache layout a test imitates."""

    VLLM = "vLLM"
    SGLANG = "SGLang"


class Fault(Enum):
    """How a path failed, in order of severity. An engine falls back to staging only from the first."""

    UNAVAILABLE = "unavailable"
    UNSTABLE = "unstable"
    """It failed after it had worked."""
    HUNG = "hung"
    CRASHED = "crashed"
    CORRUPT = "corrupt"


@dataclass(frozen=True, slots=True)
class Failure:
    fault: Fault
    why: str
    hint: str = ""


@dataclass(frozen=True, slots=True)
class Rate:
    """One direction of a path, with all GPUs transferring at once.

    Attributes:
        bytes_per_second: The rate of each pair of GPUs.
        carrier: The paths in the hand-off reports, such as ``tcp`` or ``rdma-direct``.
        detail: Why the reports say that it was slower than it could be, or "".
    """

    bytes_per_second: tuple[float, ...]
    carrier: str
    detail: str = ""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The test of one path. ``rates`` has the directions that passed, as ``send`` and ``receive``."""

    path: DevicePath
    engine: Engine
    rates: dict[str, Rate]
    failure: Failure | None = None

    @property
    def slowest(self) -> float:
        """The bytes per second of the slowest GPU and direction, for which a tensor-parallel hand-off waits."""
        return min(min(rate.bytes_per_second) for rate in self.rates.values())


def describe(outcome: Outcome, required: DevicePath | None) -> Row:
    """Return the row of one test. Staging and the ``required`` path must work, and no path may deliver wrong bytes."""
    what = f"{outcome.path.value} path, {outcome.engine.value} cache"
    failure = outcome.failure
    needed = outcome.path in (DevicePath.STAGED, required)
    data: dict[str, object] = {"path": outcome.path.value, "fault": failure and failure.fault.value}
    for direction, rate in outcome.rates.items():
        data[direction] = {"bytes_per_second": list(rate.bytes_per_second), "carrier": rate.carrier}
    if failure is not None:
        return Row(what, CheckState.MISSING, failure.why, failure.hint, needed or failure.fault is Fault.CORRUPT, data)
    rates = [f"{direction} {_format_rate(rate)}" for direction, rate in sorted(outcome.rates.items(), reverse=True)]
    details = sorted({rate.detail for rate in outcome.rates.values()} - {""})
    why = "; ".join([*rates, "all bytes verified", *details])
    return Row(what, CheckState.SLOW if details else CheckState.OK, why, needed=needed, data=data)


def recommend(outcomes: Sequence[Outcome], *, on_host: bool = False) -> Row:
    """Return the setting for one engine, given its outcome on each of ``PATHS``. ``on_host`` says that no GPU took part."""
    staged, *direct = outcomes
    what = f"device path for {staged.engine.value}"
    working = [each for each in direct if each.failure is None]
    if staged.failure is not None:
        return Row(what, CheckState.MISSING, "none, because every setting also needs the staged path")
    best = max(working, key=lambda each: each.slowest, default=staged)
    if best.slowest < _MIN_SPEEDUP * staged.slowest:
        best = staged
        setting = DevicePath.STAGED
        why = f"no direct path is {_MIN_SPEEDUP:g} times as fast" if working else "no direct path works"
    else:
        why = f"{best.path.value} is {best.slowest / staged.slowest:.1f} times as fast as staging"
        obstacle = _explain_against_auto(direct)
        setting = best.path if obstacle else DevicePath.AUTO
        why += f", and auto {obstacle}" if obstacle else ", and auto falls back to staging if it fails"
    data = {"device_path": setting.value, "settings": _spell(staged.engine, setting, best.path), "host_memory": on_host}
    hint = "This was measured in host memory, and says nothing about GPUs." if on_host else ""
    return Row(what, CheckState.OK, f"{setting.value}: {why}", hint, data=data)


def _explain_against_auto(direct: Sequence[Outcome]) -> str:
    for each in direct:
        if each.failure is not None and each.failure.fault is not Fault.UNAVAILABLE:
            return f"could use {each.path.value}, which is unsafe here"
    return ""


def _spell(engine: Engine, setting: DevicePath, path: DevicePath) -> dict[str, str]:
    """Return the setting as it is written in each place."""
    chart = {"helm": f"--set engine.connector.device_path={setting.value}"}
    if path is not DevicePath.STAGED:
        chart["helm also needs"] = (
            f"{'rdma.enabled' if path is DevicePath.RDMA else 'nixl.resources'}; see docs/deploy/gpu.md#direct-paths"
        )
    if engine is Engine.VLLM:
        return {"kv_connector_extra_config": json.dumps({"device_path": setting.value}), **chart}
    return {"environment": f"KVFERRY_DEVICE_PATH={setting.value}", **chart}


def _format_rate(rate: Rate) -> str:
    rates = rate.bytes_per_second
    text = f"{sum(rates) / 1e9:.2f} GB/s over {rate.carrier}"
    return text if len(rates) == 1 else f"{text} ({min(rates) / 1e9:.2f} to {max(rates) / 1e9:.2f} per GPU)"
