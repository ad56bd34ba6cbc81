"""The router's admission options."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from kvferry.common import values
from kvferry.common.options import option
from kvferry.config.choices import Bandwidth
from kvferry.config.mtls import MtlsOptions

_admission_option = partial(option, group="admission")


def _parse_optional_duration(text: str) -> float:
    seconds = values.parse_duration(text, allow_infinite=True)
    return 0.0 if seconds == math.inf else seconds


_duration_option = partial(_admission_option, parser=_parse_optional_duration, metavar="DURATION")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class AdmissionOptions(MtlsOptions):
    """Options that decide whether a request runs, waits or gets HTTP 429. Durations are in seconds, and 0 turns them off."""

    max_requests: int | None = _admission_option(
        None,
        "Maximum number of concurrent requests. Further requests get HTTP 429, unless --max-queue lets them wait.",
        positive=True,
        default_text="what the engines can run",
    )
    max_queue: int | None = _admission_option(
        None,
        "Number of requests that may wait in the router beyond --max-requests, or without that, beyond 256 per decode "
        "instance of their model.",
        default_text="0 with --max-requests, else what fits into --max-inflight-bytes",
    )
    max_backlog: float | None = _duration_option(
        None,
        "Requests wait in the router's fair queue while every prefill instance has this much work ahead of it, or every decode "
        "batch is full. With a value, no room is kept free for other tenants, and cached sessions do not go first. 0 or none "
        "sends requests on at once.",
        default_text="2s, and less for a tenant beyond its share",
    )
    ttft_objective: float = _duration_option(
        0.0, "Respond with HTTP 429 if load would delay a request's first token beyond this time.", default_text="none"
    )
    ttft_objective_tokens: int = _admission_option(
        4096, "Prompt length beyond which --ttft-objective grows in proportion to the prompt.", positive=True
    )
    tpot_objective: float = _duration_option(
        0.0, "Hold back requests that would raise the time per output token above this value.", default_text="none"
    )
    tenant_weight: tuple[Bandwidth, ...] = _admission_option(
        (),
        "Relative weight of a tenant (acme=3) in the router's queue. Other tenants have weight 1.",
        lambda text: tuple(map(Bandwidth.parse, values.name_list(text))),
        metavar="NAME=WEIGHT",
    )


def objective_warnings(ttft: float, tpot: float) -> Iterator[str]:
    """Warn about objectives that look like milliseconds written without a unit, as vLLM's benchmarks take them."""
    for flag, seconds, implausible in (("--ttft-objective", ttft, 100), ("--tpot-objective", tpot, 5)):
        if seconds >= implausible:
            yield f"{flag} is {seconds:g} seconds; did you mean {seconds:g}ms?"
