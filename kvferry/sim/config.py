"""Options of ``kvferry sim`` and ``kvferry sim compare``."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from functools import partial
from pathlib import Path

from kvferry.common import values
from kvferry.common.options import option, some_of
from kvferry.common.values import parse_duration, parse_size
from kvferry.config import Common
from kvferry.config.admission import objective_warnings
from kvferry.sim.fitted import FITTED
from kvferry.sim.model.spec import RackLayout
from kvferry.sim.presets import GPUS, MODELS
from kvferry.sim.shapes.published import PRESET_NAMES
from kvferry.sim.traces.timing import TICKS_PER_SECOND
from kvferry.workers import hub

SIZING_OPTIONS = ("rate", "prefill", "decode", "max_instances", "slow_nic", "placement", "plot")
"""The options of ``kvferry sim`` that do not apply with ``--gpus``."""


class Admission(Enum):
    """What the router does with a request when its instances are busy."""

    OFF = "off"
    QUEUE = "queue"
    REJECT = "reject"


class Dispatch(Enum):
    """When the router sends the decode request."""

    VLLM = "vllm"
    """When prefill starts, if the decode instance has room, and otherwise after it."""
    SGLANG = "sglang"
    """Together with the prefill request."""
    SEQUENTIAL = "sequential"
    """After prefill."""


class Scenario(Enum):
    GOOD = "good"
    RACKS = "racks"
    SPLIT_RACKS = "split-racks"
    SLOW_NIC = "slow-nic"
    OVERLOAD = "overload"
    GROWTH = "growth"


def _parse_fraction(text: str) -> float:
    text = text.strip()
    fraction = values.parse_number(text.removesuffix("%")) / (100 if text.endswith("%") else 1)
    if not 0 < fraction <= 1:
        raise ValueError("expected a fraction above 0 and up to 1, such as 0.9 or 90%")
    return fraction


def _parse_ratio(text: str) -> float:
    down, colon, up = text.partition(":")
    numerator = values.parse_number(down)
    denominator = values.parse_number(up) if colon else 1.0
    if not 0 < denominator <= numerator:
        raise ValueError("expected a ratio of at least 1, such as 3 or 3:1")
    return numerator / denominator


def _parse_parameters(text: str) -> int:
    text = text.strip()
    count = round(1e9 * values.parse_number(text[:-1])) if text.endswith(("b", "B")) else values.parse_count(text)
    if count < 1e6:
        raise ValueError("expected at least a million parameters, such as 70B or 7e10")
    return count


def _parse_model(text: str) -> str | Path:
    """Return a preset's name, a name that may be the Hub's, or else a path."""
    with suppress(ValueError):
        return values.parse_choice(text, MODELS if os.path.exists(text.strip()) else PRESET_NAMES)  # noqa: PTH110  # It never raises.
    name = text.strip().removeprefix("https://huggingface.co/")
    if hub.is_name(name) and not name.endswith(".json"):
        return name
    return values.file_path(text)


def _parse_slow_nic(text: str) -> tuple[str, float]:
    name, fraction = values.parse_pair(text, "prefill-0=25%")
    return name, _parse_fraction(fraction)


_workload = partial(option, group="workload")
_objective = partial(option, group="objectives", positive=True)
_model = partial(option, group="model", positive=True)
_hardware = partial(option, group="hardware", positive=True)
_measured = partial(option, None, group="measurements", positive=True, default_text="estimated")
_cluster = partial(option, group="cluster")
_routing = partial(option, group="routing")
_admission = partial(
    _routing,
    help_text="off: place requests on arrival. queue: hold them while the instances are busy, as a router with "
    "--tpot-objective does. reject: also refuse those that would miss --ttft-objective.",
)
_fraction = partial(_hardware, parser=_parse_fraction, metavar="FRACTION")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class SimOptions(Common):
    """The workload, objectives, model and hardware of a simulation."""

    trace: Path | None = _workload(
        None, "Trace in Mooncake's JSON Lines format or Azure's CSV format.", metavar="FILE", default_text="generated chats"
    )
    trace_time_unit: str = _workload(
        "auto",
        "Unit of a Mooncake trace's timestamps. auto recognizes Unix times, and otherwise expects milliseconds.",
        choices=["auto", *TICKS_PER_SECOND],
    )
    block_tokens: int = _workload(
        512, "Tokens per hash ID of the trace, and per simulated cache block.", variable="SIM_BLOCK_TOKENS", positive=True
    )
    system_tokens: int = _workload(2048, "Length of the system prompts of generated chats.")
    user_tokens: int = _workload(2048, "Mean length of their user messages.", positive=True)
    output_tokens: int = _workload(256, "Mean length of their responses.", positive=True)
    turns: float = _workload(4.0, "Their mean number of turns.", positive=True)
    seed: int = _workload(0, "Seed of the generated chats and of the policies' random choices.")

    ttft_objective: float = _objective(2.0, "Maximum time to first token.", parse_duration)
    ttft_objective_tokens: int = _objective(4096, "Prompt length beyond which --ttft-objective grows in proportion.")
    tpot_objective: float = _objective(0.05, "Maximum mean time per output token of a request.", parse_duration)

    model: str | Path = _model(
        "llama-3-70b",
        f"A config.json, its folder, a Hugging Face Hub name, or a preset ({', '.join(PRESET_NAMES)}). "
        "The other model options override it.",
        _parse_model,
        variable="SIM_MODEL",
        positive=False,
    )
    parameters: int | None = _model(None, "Number of parameters, such as 70B.", _parse_parameters, metavar="N")
    active_parameters: int | None = _model(None, "Parameters per token of a mixture of experts.", _parse_parameters, metavar="N")
    weight_bits: float | None = _model(None, "Bits per parameter.", default_text="the checkpoint's, or 16")
    layers: int | None = _model(None, "Number of layers.", variable="SIM_LAYERS")
    heads: int | None = _model(None, "Attention heads per layer.", variable="SIM_HEADS")
    kv_heads: int | None = _model(None, "KV heads per layer.", variable="SIM_KV_HEADS")
    head_dim: int | None = _model(None, "Dimension of a head.", variable="SIM_HEAD_DIM")
    kv_cache_dtype: str = _model(
        "auto",
        "Data type of the KV cache, as in vLLM. auto has 16 bits.",
        variable="SIM_KV_CACHE_DTYPE",
        choices=["auto", "bfloat16", "float16", "fp8", "fp8_e4m3", "fp8_e5m2"],
        positive=False,
    )
    kv_bytes_per_token: int | None = _model(None, "KV size per token over all ranks.", parse_size)
    speculative_tokens: int = _model(0, "Tokens that MTP or EAGLE drafts per step.", positive=False)
    acceptance_length: float | None = _model(
        None, "Mean tokens that a request then gains per step, which the engine logs.", default_text="estimated"
    )

    gpu: str = _hardware("h100", "Preset that the other GPU options override.", choices=list(GPUS), positive=False)
    gpus_per_instance: int = _hardware(4, "GPUs of an instance: its tensor parallel size times --attention-dp.")
    attention_dp: int = _hardware(1, "Data-parallel attention ranks of an instance. Its experts are spread over all its GPUs.")
    gpu_tflops: float | None = _hardware(None, "Peak dense TFLOP/s of one GPU at the model's precision.")
    gpu_memory: int | None = _hardware(None, "Memory of one GPU.", parse_size)
    gpu_bandwidth: int | None = _hardware(None, "Memory bandwidth of one GPU per second, such as 3.35TB.", parse_size)
    compute_efficiency: float = _fraction(FITTED.compute_efficiency, "Fraction of the peak FLOP/s that large kernels achieve.")
    memory_efficiency: float = _fraction(FITTED.memory_efficiency, "Fraction of the memory bandwidth that they achieve.")
    host_bandwidth: int = _hardware(24 << 30, "Bytes per second from host memory to one GPU.", parse_size)
    nic_gbits: float = _hardware(100.0, "Gigabits per second that one instance has for KV transfers, in each direction.")
    nvlink_bandwidth: int = _hardware(200 << 30, "Bytes per second at which one GPU hands off over NVLink.", parse_size)

    prefill_rate: float | None = _measured("Tokens per second that one instance prefills, for uncached prompts of 4096 tokens.")
    step_time: float | None = _measured("Time per output token of a lone request with a short prompt.", parse_duration)
    kv_tokens: int | None = _measured(
        "Tokens in the KV cache of an instance or data-parallel rank, which the engine logs at start-up."
    )
    request_time: float = option(
        0.005, "Time that an engine spends on HTTP and tokenization per request.", parse_duration, group="measurements"
    )

    max_num_batched_tokens: int = _cluster(8192, "Token budget of an engine step, per data-parallel rank.", positive=True)
    max_num_seqs: int = _cluster(256, "Maximum number of running requests per data-parallel rank.", positive=True)
    decode_cache: bool = _cluster(True, "Decode instances cache prefixes, so that a hand-off sends only the rest.")
    rack_size: int = _cluster(4, "Instances per rack.", positive=True)
    nvlink_gpus: int | None = _cluster(
        None, "GPUs per NVLink domain, such as 8 or 72. Hand-offs within one bypass the NICs.", positive=True
    )

    json: bool = option(False, "Print the results as JSON.", group="output")

    def warnings(self) -> Iterator[str]:
        yield from objective_warnings(self.ttft_objective, self.tpot_objective)
        if self.trace:
            yield from self._ignored("with --trace", "system_tokens", "user_tokens", "output_tokens", "turns")
        else:
            yield from self._ignored("without --trace", "trace_time_unit")
        if not self.nvlink_gpus:
            yield from self._ignored("without --nvlink-gpus", "nvlink_bandwidth")
        elif self.nvlink_gpus < 2 * self.gpus_per_instance:
            yield "--nvlink-gpus has no effect, because a domain has no room for two instances"
        if not self.speculative_tokens:
            yield from self._ignored("without --speculative-tokens", "acceptance_length")
        if self.kv_bytes_per_token:
            yield from self._ignored("with --kv-bytes-per-token", "kv_cache_dtype")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class OfflineOptions(SimOptions):
    """The options that do not apply to live routers."""

    store_bytes: int = _cluster(
        256 << 30,
        "KV store per prefill instance, or 0 for none. With --gpus, all have one.",
        parse_size,
        variable="SIM_STORE_BYTES",
    )
    routers: int = _routing(1, "Number of routers. Each request reaches one at random.", variable="SIM_ROUTERS", positive=True)
    kv_events: bool = _routing(True, "Instances publish KV events, so the router knows what they cache.")
    dispatch: Dispatch = _routing(
        Dispatch.VLLM, "Hand-off protocol: vLLM with KvferryConnector, SGLang, or decode strictly after prefill."
    )
    admission: Admission = _admission(Admission.OFF)
    plot: Path | None = option(None, "Write a chart to this .png, .svg or .pdf file.", group="output", metavar="FILE")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class PlanConfig(OfflineOptions):
    """Find how many prefill and decode instances a load needs to meet its latency objectives, by simulation.

    With ``--gpus``, find the highest rate that they sustain without disaggregation, with the best fixed split and with one pool.
    The exit status is 1 if no simulated cluster meets the objectives. To compare placement policies, run ``kvferry sim compare``.
    To check the simulator against real routers, run ``kvferry sim live``.
    """

    rate: float | None = _workload(
        None,
        "Mean requests per second. A trace is sped up or slowed down to match.",
        positive=True,
        default_text="the trace's, or 10",
    )
    requests: int | None = _workload(
        None,
        "Requests to simulate.",
        positive=True,
        default_text="a trace's first 20,000, or two minutes of chats (2,000 to 20,000); with --gpus, enough for a steady state",
    )
    shift: float | None = _workload(
        None, "With --gpus, alternate this often between the workload and one with long outputs.", parse_duration, positive=True
    )
    gpus: int | None = _cluster(None, "Find the best way to deploy this many GPUs.", variable="SIM_GPUS", positive=True)
    goodput: float = _fraction(0.95, "Fraction of the requests that must meet both objectives.", group="objectives")
    prefill: int | None = _cluster(None, "Fix the number of prefill instances.", variable="SIM_PREFILL", positive=True)
    decode: int | None = _cluster(None, "Fix the number of decode instances.", variable="SIM_DECODE", positive=True)
    prefill_gpus: int | None = _hardware(None, "GPUs of an instance of role prefill.", default_text="--gpus-per-instance")
    prefill_attention_dp: int | None = _hardware(
        None, "Its data-parallel attention ranks.", default_text="1 with --prefill-gpus, or else --attention-dp"
    )
    max_instances: int = _cluster(256, "Maximum instances per role that the search tries.", positive=True)
    rack_layout: RackLayout = _cluster(RackLayout.MIXED, "mixed: each rack has both roles. split: each role fills its own racks.")
    oversubscription: float = _cluster(1.0, "Oversubscription of the rack uplinks, such as 3:1.", _parse_ratio, metavar="RATIO")
    slow_nic: tuple[tuple[str, float], ...] = _cluster(
        (),
        "Bandwidth that an instance's NIC has left (prefill-0=0.25).",
        values.list_of(_parse_slow_nic),
        metavar="NAME=FRACTION",
    )
    admission: Admission = _admission(Admission.QUEUE)
    placement: str = _routing(
        "auto", "A placement of the router, a plug-in, least-requests, or a rule of kvferry sim compare.", values.parse_name
    )

    @property
    def num_prefill_gpus(self) -> int:
        return self.prefill_gpus or self.gpus_per_instance

    @property
    def num_prefill_ranks(self) -> int:
        return self.prefill_attention_dp or (1 if self.prefill_gpus else self.attention_dp)

    def warnings(self) -> Iterator[str]:
        yield from OfflineOptions.warnings(self)
        if self.gpus:
            yield from self._ignored("with --gpus", *SIZING_OPTIONS)
        else:
            yield from self._ignored("without --gpus", "shift")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class CompareConfig(OfflineOptions):
    """Compare kvferry's placement policies with reimplementations of other routers' rules, by simulation."""

    requests: int = _workload(2000, "Maximum number of requests per round.", positive=True)
    rounds: int = _workload(3, "Number of disjoint windows of the trace, or of seeds for generated chats.", positive=True)
    prefill: int = _cluster(8, "Number of prefill instances.", variable="SIM_PREFILL", positive=True)
    decode: int = _cluster(8, "Number of decode instances.", variable="SIM_DECODE", positive=True)
    scenarios: tuple[Scenario, ...] = _cluster(tuple(Scenario), "Scenarios to run.", some_of(*Scenario))
    policies: tuple[str, ...] = _routing(
        (), "Policies to run, including plug-ins.", values.name_list, metavar="NAME", default_text="all built-in ones"
    )
