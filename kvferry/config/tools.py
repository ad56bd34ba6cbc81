"""Options of ``kvferry doctor``, ``kvferry drain``, ``kvferry weights`` and ``kvferry withdraw``."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import MISSING, dataclass

from kvferry.common import values
from kvferry.common.options import option, some_of
from kvferry.common.values import parse_size
from kvferry.config.admin import AdminClientOptions, router_option
from kvferry.config.choices import PathPolicy
from kvferry.config.common import (
    DefaultCount,
    parse_object_url,
    parse_timeout,
)
from kvferry.config.mtls import MtlsOptions
from kvferry.config.rdma import RdmaOptions
from kvferry.types import DevicePath
from kvferry.types import Path as DataPath

_MAX_PROMPT_TOKENS = 131_072
_MAX_PATH_SECONDS = 3600


def _parse_node(text: str) -> str:
    """Parse a node name, or the HOST:PORT of a daemon's control API."""
    if text.lower().startswith(("http://", "https://")):
        raise ValueError(
            "expected a sidecar's name or HOST:PORT, not a URL. If the engine has no sidecar, remove it from the routers' "
            "--prefill or --decode, and stop it once its requests have finished"
        )
    return values.parse_target(text) if text.rstrip("/").rpartition(":")[2].isdecimal() and ":" in text else text


def _parse_prompt_tokens(text: str) -> int:
    if not 1 <= (num_tokens := values.parse_count(text)) <= _MAX_PROMPT_TOKENS:
        raise ValueError(f"expected 1 to {_MAX_PROMPT_TOKENS} tokens")
    return num_tokens


def _parse_path_timeout(text: str) -> float:
    if not 0 < (seconds := values.parse_duration(text)) <= _MAX_PATH_SECONDS:
        raise ValueError("expected a duration above 0 and of at most 1h")
    return float(seconds)


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class DoctorConfig(RdmaOptions, MtlsOptions):
    """Check this host's memory, network, RDMA devices and packages, and suggest a fix for each problem."""

    host: str = option("127.0.0.1", "Address on which the HTTP API will listen.", values.parse_host, group="checks")
    port: int = option(
        DefaultCount(8000),
        "Port of the HTTP API. If you set it, it must be free. 0 accepts any.",
        values.parse_port,
        group="checks",
    )
    pool_bytes: int = option(
        DefaultCount(1 << 30), "Total size of the staging pools and stores of all ranks.", parse_size, group="checks"
    )
    directory: str = option(
        "",
        "Cluster directory that must respond: a router's --directory-listen address (HOST:PORT or unix:PATH), or a Redis URL.",
        values.parse_directory,
        group="checks",
    )
    object_url: str = option(
        "",
        "Object store on which every operation must work. Test objects are written and deleted.",
        parse_object_url,
        group="checks",
    )
    require: tuple[DataPath, ...] = option(
        (),
        "Data paths that must work. On a host with an active RDMA port, that includes rdma unless you name tcp.",
        some_of(*PathPolicy.AUTO.paths),
        group="checks",
    )
    gpu: bool = option(
        False,
        "Copy KV pages to and from each GPU, and check their bytes, ordering and rate. With --listen or --peer, "
        "also hand KV over on each device path, and recommend a setting.",
        variable="DOCTOR_GPU",
        group="checks",
    )
    listen: str = option(
        "",
        "Wait on this address for kvferry doctor --peer on another host, then test the link between the hosts.",
        values.parse_address,
        variable="DOCTOR_LISTEN",
        group="two-host check",
    )
    peer: str = option(
        "",
        "Address of kvferry doctor --listen on the other host.",
        values.parse_address,
        variable="DOCTOR_PEER",
        group="two-host check",
    )
    wait: float = option(
        60.0,
        "How long to wait for the other host.",
        parse_timeout,
        variable="DOCTOR_WAIT",
        metavar="DURATION",
        group="two-host check",
    )
    device_path: DevicePath | None = option(
        None,
        "With --gpu, the device path that must work besides staging. With any value, the other host must also run --gpu.",
        lambda text: values.parse_enum(text, DevicePath),
        group="two-host check",
    )
    prompt_tokens: int = option(
        4096,
        "With --gpu, the length of the test prompt. Each token takes 80 KiB on each GPU. The hosts use the lower value.",
        _parse_prompt_tokens,
        variable="DOCTOR_PROMPT_TOKENS",
        metavar="N",
        group="two-host check",
    )
    path_timeout: float = option(
        120.0,
        "With --gpu, the time limit for each device path and cache layout. The hosts use the lower value.",
        _parse_path_timeout,
        variable="DOCTOR_PATH_TIMEOUT",
        metavar="DURATION",
        group="two-host check",
    )
    host_memory: bool = option(
        False,
        "With --gpu, use host memory in place of the GPUs, to test the network and NIXL without one.",
        variable="DOCTOR_HOST_MEMORY",
        group="two-host check",
    )
    json: bool = option(False, "Print the results as JSON.")

    def warnings(self) -> Iterator[str]:
        if not self.listen and not self.peer:
            yield from self._ignored("without --listen or --peer", "wait")
        if not self.gpu or not (self.listen or self.peer):
            names = "device_path", "prompt_tokens", "path_timeout", "host_memory"
            yield from self._ignored("without --gpu and either --listen or --peer", *names)


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class DrainConfig(AdminClientOptions):
    """Take nodes out of service. Each moves or finishes its requests, migrates its cached blocks to a peer, and exits."""

    nodes: tuple[str, ...] = option(
        MISSING,
        "Node name, HOST:PORT of a sidecar's control API, or absolute path of its --socket-dir. Nodes drain concurrently.",
        values.list_of(_parse_node),
        operand="NODE",
    )
    router: str = router_option("Router that resolves node names.")
    timeout: float = option(
        60.0,
        "Time after which a node exits even if requests are still in flight. 0 exits immediately.",
        parse_timeout,
        metavar="DURATION",
    )
    json: bool = option(False, "Print only the final results, as JSON.")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class WithdrawConfig(AdminClientOptions):
    """Take a faulty instance out of service, and drop all KV of its model from the engines' caches and the stores."""

    name: str = option(MISSING, "Name or URL of a vLLM or SGLang instance.", values.parse_exact_name, operand="NAME")
    router: str = router_option("Any router of the fleet.")
    kv_only: bool = option(False, "NAME is a model. Drop its KV, and keep all instances in service.")
    undo: bool = option(False, "Put the instance back into service.")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class WeightsConfig(AdminClientOptions):
    """Bring a model's instances to a version of its weights, and keep them there. Without arguments, show their weights."""

    version: str = option(
        "", "Name of the wanted weights. Never use one for two sets of weights.", operand="VERSION", variable="WEIGHTS_VERSION"
    )
    checkpoint: str = option(
        "",
        "Directory from which the instances load VERSION. Without this or --handle, update them yourself.",
        variable="WEIGHTS_CHECKPOINT",
        metavar="DIR",
    )
    handle: str = option("", "Fetch VERSION from a trainer: what publish_weights has returned.", variable="WEIGHTS_HANDLE")
    rolling: bool = option(False, "Update one instance at a time instead of pausing all.", variable="WEIGHTS_ROLLING")
    in_flight: str = option(
        "",
        "Whether running requests finish first, continue on the new weights, or end early.",
        variable="WEIGHTS_IN_FLIGHT",
        choices=("wait", "keep", "abort"),
        default_text="wait",
    )
    like: str = option(
        "", "Instead of VERSION, want the weights that this instance has.", variable="WEIGHTS_LIKE", metavar="NAME"
    )
    hold_requests: bool = option(
        False, "Want VERSION before the instances have it, so that requests wait for it.", variable="WEIGHTS_HOLD_REQUESTS"
    )
    clear: bool = option(False, "Let any weights serve again.", variable="WEIGHTS_CLEAR")
    model: str = option("", "The model, if the fleet serves several.", variable="WEIGHTS_MODEL", metavar="NAME")
    router: str = router_option("Any router of the fleet.")
