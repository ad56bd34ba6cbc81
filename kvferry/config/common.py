"""Option groups, options and checks that several commands share."""

from __future__ import annotations

import dataclasses
import ipaddress
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from kvferry.common import lifeline, logs, values
from kvferry.common.options import option
from kvferry.common.redact import redact
from kvferry.common.values import name_list, parse_duration, parse_size
from kvferry.config.choices import Bandwidth, PathPolicy, Placement, Quota
from kvferry.errors import ConfigError
from kvferry.types import DiskWrite, Verify

DEFAULT_POOL_BYTES = 1 << 30
# Independent of TMPDIR, which may differ between a sidecar and its engine. Both check that the directory is private.
DEFAULT_SOCKET_DIR = Path(f"/tmp/kvferry-{os.getuid()}")  # noqa: S108

# Stands in for "no timeout". Deadlines must be finite: they are sent to peers and bound how long blocks stay reserved.
NO_TIMEOUT_SECONDS = 7 * 86400.0


def parse_timeout(text: str) -> float:
    seconds = parse_duration(text, allow_infinite=True)
    return NO_TIMEOUT_SECONDS if seconds == float("inf") else seconds


def _parse_context(text: str) -> int:
    """Parse a context length. ``auto`` and ``-1``, which vLLM's ``--max-model-len`` accepts, mean the model's limit."""
    return 0 if text.strip().lower() in ("auto", "-1") else values.parse_count(text)


def parse_object_url(text: str) -> str:
    """Normalize an object store URL, which its client validates. A local path becomes a ``file://`` URL."""
    text = text.strip()
    if text.startswith(("/", "~", "./", "../", "file://~")):
        return values.file_path(text.removeprefix("file://")).resolve().as_uri()
    scheme, colon, rest = text.partition(":/")
    if not colon:
        raise ValueError("expected a URL such as s3://BUCKET/PREFIX, or an absolute path")
    return scheme.lower() + colon + rest


cluster_option = partial(option, group="cluster")
http_option = partial(option, group="HTTP server")
memory_option = partial(option, group="memory")
model_option = partial(option, group="model")
network_option = partial(option, group="network")
routing_option = partial(option, group="routing")
storage_option = partial(option, group="storage tiers")
tenants_option = partial(option, group="tenants")
transfer_option = partial(option, group="KV transfer")

# Options that several commands share. Each call creates a new dataclass field.
host_option = partial(http_option, "127.0.0.1", "Address on which the HTTP API listens.", values.parse_host)
port_option = partial(http_option, help_text="Port of the HTTP API. 0 selects a free port.", parser=values.parse_port)
request_timeout_option = partial(
    http_option,
    None,
    "Deadline for a whole request, including generation. Without it, a request times out only after 120s with no output. "
    "0 or none lifts both limits (to 7 days).",
    lambda text: parse_timeout(text) or NO_TIMEOUT_SECONDS,
    metavar="DURATION",
)
placement_option = partial(
    routing_option,
    Placement.AUTO,
    "How instances are selected. prefix: weigh cached prefixes against load. load: fewest requests in flight. "
    "auto: the least waiting over all requests, given the engines' speed, queues, caches and links. "
    "joint: the same, but decode instances also prefill without --tpot-objective, and a pool's streams do not move.",
)
model_name_option = partial(
    model_option,
    "HuggingFaceTB/SmolLM2-135M-Instruct",  # Apache-2.0, and small enough for two CPU cores.
    "Hugging Face model ID or local model directory.",
    values.parse_name,
    metavar="MODEL",
)


class _DefaultText(str):
    __slots__ = ()


class _DefaultSize(int):
    pass


class DefaultCount(int):
    """The default of a count that another option replaces."""


class DefaultNumber(float):
    """The default of an option whose value is derived if it is left out."""


class _AutoSize(int):
    def __str__(self) -> str:
        return "auto"


AUTO_SIZE = _AutoSize(-1)
"""The value of a size that the sidecar chooses when it creates the pool."""

UNSET_LISTEN = _DefaultText("127.0.0.1:0")
UNSET_ROUTER = _DefaultText("http://127.0.0.1:8000")


def is_unset(value: str | float) -> bool:
    """Return whether an option with a derived default was left out. A value that equals the default counts as set."""
    return isinstance(value, _DefaultText | _DefaultSize | DefaultCount | DefaultNumber)


def parse_size_or_auto(text: str) -> int:
    return AUTO_SIZE if text.strip().lower() == "auto" else parse_size(text)


dtype_option = partial(
    model_option,
    _DefaultText("float32"),
    "Data type of the weights and KV cache. Short forms such as bf16 are accepted.",
    values.parse_dtype,
)
context_option = partial(
    model_option,
    0,
    "Maximum sequence length in tokens (8k is 8000, 8K is 8192). 0 or auto uses the model's limit.",
    _parse_context,
    metavar="N",
    default_text="auto",
)
# Other requests wait for a prefill step, which takes about 1 s for 256 tokens of the default model on one core.
chunk_tokens_option = partial(
    model_option, 256, "Maximum number of prompt tokens per step of the reference engine.", positive=True
)
pool_bytes_option = partial(
    memory_option,
    _DefaultSize(DEFAULT_POOL_BYTES),
    "Size of the shared-memory arena for each rank's KV blocks. The default grows to fit a vLLM's KV cache.",
    parse_size,
    positive=True,
)
arena_dir_option = partial(
    memory_option,
    None,
    "Back the arena with a file on this mount (hugetlbfs or /dev/shm) instead of anonymous shared memory.",
    metavar="DIR",
)
disk_bytes_option = partial(
    storage_option,
    _DefaultSize(16 << 30),
    "Size of the disk tier for each rank. The space is reserved on first use. auto, the default with --store-bytes auto, divides "
    "half of the drive among the host's GPUs.",
    parse_size_or_auto,
    metavar="SIZE",
)
disk_write_option = partial(
    storage_option,
    DiskWrite.THROUGH,
    "When cached blocks are written to disk. through: soon after they are stored. back: once three quarters of the store is "
    "unwritten; unwritten blocks are lost if the sidecar is killed.",
)
object_url_option = partial(
    storage_option,
    "",
    "Object store to which cached blocks are copied for all nodes to read: s3://BUCKET/PREFIX, gs://..., az://... or file:///DIR.",
    parse_object_url,
)
path_option = partial(
    transfer_option,
    PathPolicy.AUTO,
    "Data path for sending KV, where PATH is shm, rdma or tcp. auto: shm on the same host, otherwise rdma, otherwise tcp. "
    "PATH or require=PATH: that path only. prefer=PATH: try it first. allow=PATH,PATH: the first of these that works.",
    PathPolicy.parse,
    metavar="POLICY",
)
streams_option = partial(
    transfer_option,
    None,
    "Fixed number of TCP connections or RDMA queue pairs to each peer.",
    positive=True,
    default_text="2, and up to 32 TCP connections if that is faster",
)
verify_option = partial(
    transfer_option,
    Verify.SAMPLED,
    "Which received blocks are also compared with the sender's memory: none, a sample on RDMA and shared memory, or all. TCP "
    "checks every byte in transit in any case.",
)
quota_option = partial(
    tenants_option,
    (),
    "Limit a tenant to a size (acme=2GiB) or percentage (acme=10%) of each block pool, and to the same fraction of the disk "
    "tier. At its limit, a tenant evicts its own blocks.",
    lambda text: tuple(map(Quota.parse, name_list(text))),
    metavar="NAME=LIMIT",
)
bandwidth_option = partial(
    tenants_option,
    (),
    "Relative weight of a tenant (acme=3) when several compete for the link to a peer. Other tenants have weight 1.",
    lambda text: tuple(map(Bandwidth.parse, name_list(text))),
    metavar="NAME=WEIGHT",
)
advertise_option = partial(
    network_option, "", "Address announced in place of --listen. The port defaults to the bound port.", values.parse_advertised
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Common:
    """Options that every command has."""

    log_level: str = option("info", "Minimum severity of log messages.", logs.parse_level, choices=logs.LEVELS)
    log_format: logs.LogFormat = option(
        logs.LogFormat.TEXT, "Format of log lines. json: one object per line, with request and trace IDs."
    )
    die_with_parent: bool = option(False, "Exit when the parent process exits. kvferry up sets this for its children.")

    def set_up_tool(self, name: str) -> None:
        """Apply these options in a short-lived command. At the default log level it prints only warnings and errors."""
        if self.log_level != "info" or self.log_format is logs.LogFormat.JSON:
            logs.set_up(name, self.log_level, self.log_format)
        if self.die_with_parent:
            lifeline.die_with_parent()

    def warnings(self) -> Iterator[str]:
        """Yield a message for each setting that is accepted but has no effect. ``options.parse`` prints them."""
        yield from ()

    def _ignored(self, condition: str, *names: str) -> Iterator[str]:
        """Yield "--flag has no effect <condition>" for each of the named fields that differs from its default."""
        for field in dataclasses.fields(self):
            if field.name in names and getattr(self, field.name) != field.default:
                flags = (*field.metadata["aliases"], "--" + field.name.replace("_", "-"))
                yield f"{'/'.join(flags)} has no effect {condition}"

    def __repr__(self) -> str:
        """Show the fields with secrets and URL credentials redacted. Subclasses inherit this by setting ``repr=False``."""
        fields = {field.name: getattr(self, field.name) for field in dataclasses.fields(self)}
        fields |= {field.name: "***" for field in dataclasses.fields(self) if field.metadata.get("secret") and fields[field.name]}
        shown = (f"{name}={redact(value) if isinstance(value, str) else value!r}" for name, value in fields.items())
        return f"{type(self).__name__}({', '.join(shown)})"


def tenant_warnings(quotas: Sequence[Quota], weights: Sequence[Bandwidth]) -> Iterator[str]:
    """Warn about probable mistakes in per-namespace settings. Namespaces are secret salts, so the messages omit them."""
    for flag, entries in (("--quota", quotas), ("--bandwidth", weights)):
        if len({entry.namespace for entry in entries}) < len(set(entries)):
            yield f"{flag} has several values for one tenant; the last one applies"
    for quota in quotas:
        if 0 < quota.bytes <= 100:
            yield f"--quota reads {quota.bytes} as bytes; did you mean {quota.bytes}% or {quota.bytes}GiB?"


def require_reachable(flag: str, listen: str, advertise: str) -> None:
    """Raise ConfigError if ``listen``, the value of ``flag``, is a wildcard address and there is no address to ``advertise``."""
    try:
        is_wildcard = ipaddress.ip_address(listen.rpartition(":")[0].strip("[]")).is_unspecified
    except ValueError:  # A host name.
        return
    if is_wildcard and not advertise:
        raise ConfigError(
            f"{flag} {listen} is a wildcard address, which peers cannot connect to",
            hint=f"Set {flag.replace('listen', 'advertise')} to the HOST:PORT at which peers reach this process.",
        )
