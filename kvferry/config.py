"""The configuration of each command, as frozen dataclasses that ``options.parse`` fills from flags and variables.

Class docstrings and help texts appear in ``--help`` and in docs/configuration.md; run docs/generate.py after changing them.
"""

from __future__ import annotations

import dataclasses
import ipaddress
import os
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import MISSING, dataclass
from enum import Enum
from functools import partial
from pathlib import Path
from typing import ClassVar

from kvferry import lifeline, logs, values
from kvferry.errors import ConfigError
from kvferry.keys import Namespace
from kvferry.layout import Layout
from kvferry.options import option, some_of
from kvferry.redact import redact
from kvferry.types import DiskWrite, Eviction, Role, Verify
from kvferry.types import Path as DataPath
from kvferry.values import format_size, name_list, parse_duration, parse_size

__all__ = [
    "DEFAULT_POOL_BYTES",
    "DEFAULT_SOCKET_DIR",
    "Bandwidth",
    "Common",
    "DaemonConfig",
    "DemoConfig",
    "DoctorConfig",
    "DrainConfig",
    "Engine",
    "PathPolicy",
    "Placement",
    "Quota",
    "RouterConfig",
    "SharePrompts",
    "UpCommandConfig",
    "UpConfig",
    "WorkerConfig",
    "require_reachable",
]

DEFAULT_POOL_BYTES = 1 << 30
# Independent of TMPDIR, which may differ between a sidecar and its engine. Both check that the directory is private.
DEFAULT_SOCKET_DIR = Path(f"/tmp/kvferry-{os.getuid()}")  # noqa: S108

# Stands in for "no timeout". Deadlines must be finite: they are sent to peers and bound how long blocks stay reserved.
_NO_TIMEOUT_SECONDS = 7 * 86400.0


@dataclass(frozen=True, slots=True)
class PathPolicy:
    """The data paths that a daemon may use, in order of preference. It uses the first one that reaches the peer.

    ``AUTO`` selects shm on the same host, then rdma if both sides have devices that reach each other, then tcp.
    """

    paths: tuple[DataPath, ...]

    AUTO: ClassVar[PathPolicy]
    SHM: ClassVar[PathPolicy]
    TCP: ClassVar[PathPolicy]

    @staticmethod
    def parse(text: str) -> PathPolicy:
        """Parse ``auto``, ``PATH``, ``require=PATH``, ``prefer=PATH`` or ``allow=PATH,PATH``. Raises ValueError otherwise."""
        verb, equals, names = (part.strip() for part in text.lower().rpartition("="))
        if names == "auto" and not equals:
            return PathPolicy.AUTO
        known = {path.value: path for path in PathPolicy.AUTO.paths}
        paths = [known.get(name) for name in name_list(names)]
        found = tuple(dict.fromkeys(path for path in paths if path is not None))
        max_paths = len(known) if verb == "allow" else 1
        if None in paths or not 1 <= len(found) <= max_paths or verb not in ("allow", "prefer", "require" if equals else ""):
            raise ValueError("expected auto, shm, rdma, tcp, require=PATH, prefer=PATH or allow=PATH,PATH")
        others = tuple(path for path in PathPolicy.AUTO.paths if path not in found) if verb == "prefer" else ()
        return PathPolicy(found + others)

    def __str__(self) -> str:
        """Format the policy so that :meth:`parse` reads it back."""
        if self == PathPolicy.AUTO:
            return "auto"
        names = ",".join(path.value for path in self.paths)
        return names if len(self.paths) == 1 else f"allow={names}"


PathPolicy.AUTO = PathPolicy((DataPath.SHM, DataPath.RDMA, DataPath.TCP))
PathPolicy.SHM = PathPolicy((DataPath.SHM,))
PathPolicy.TCP = PathPolicy((DataPath.TCP,))


@dataclass(frozen=True, slots=True)
class Quota:
    """A limit on one namespace's use of each pool: ``bytes`` or, if that is 0, the fraction ``share`` of the pool."""

    namespace: Namespace
    bytes: int = 0
    share: float = 0.0

    @staticmethod
    def parse(text: str) -> Quota:
        """Parse ``NAME=SIZE`` or ``NAME=PERCENT%``. Raises ValueError otherwise."""
        name, limit = values.parse_pair(text, "acme=2GiB or acme=10%")
        if not limit.endswith("%"):
            return Quota(Namespace(name), bytes=parse_size(limit))
        share = values.parse_number(limit[:-1]) / 100
        if not 0 < share <= 1:
            raise ValueError("a percentage must be greater than 0% and at most 100%")
        return Quota(Namespace(name), share=share)

    def blocks(self, layout: Layout) -> int:
        """Return the limit as a number of blocks in a pool with this layout."""
        return self.bytes // layout.block_bytes if self.bytes else int(self.share * layout.blocks)

    def __str__(self) -> str:
        """Format the quota so that :meth:`parse` reads it back."""
        limit = f"{100 * self.share:.12g}%" if self.share and not self.bytes else format_size(self.bytes)
        return f"{self.namespace}={limit}"


@dataclass(frozen=True, slots=True)
class Bandwidth:
    """A namespace's weight in the fair queue of a link. Namespaces without an entry have weight 1."""

    namespace: Namespace
    weight: float

    @staticmethod
    def parse(text: str) -> Bandwidth:
        """Parse ``NAME=WEIGHT``. Raises ValueError otherwise."""
        name, number = values.parse_pair(text, "acme=3 or batch=0.5")
        weight = values.parse_number(number)
        if not weight:
            raise ValueError("a weight must be greater than 0")
        return Bandwidth(Namespace(name), weight)

    def __str__(self) -> str:
        """Format the weight so that :meth:`parse` reads it back."""
        return f"{self.namespace}={self.weight:.12g}"


class Placement(Enum):
    """How the router selects instances for a request."""

    PREFIX = "prefix"
    """Prefer the instance with the longest cached prefix, unless others are less loaded."""
    LOAD = "load"
    """Select the instance with the fewest requests in flight."""


class SharePrompts(Enum):
    """When a long prefill is split between the prefill and decode instances."""

    IDLE = "idle"
    NEVER = "never"


class Engine(Enum):
    """The inference engine of a local cluster. ``REFERENCE`` and ``TORCH`` are the same member."""

    TORCH = "torch"
    VLLM = "vllm"
    REFERENCE = TORCH


def _parse_engine(text: str) -> Engine:
    return Engine[values.parse_choice(text, map(str.lower, Engine.__members__)).upper()]


def _parse_timeout(text: str) -> float:
    seconds = parse_duration(text, allow_infinite=True)
    return _NO_TIMEOUT_SECONDS if seconds == float("inf") else seconds


def _parse_context(text: str) -> int:
    """Parse a context length. ``auto`` and ``-1``, which vLLM's ``--max-model-len`` accepts, mean the model's limit."""
    return 0 if text.strip().lower() in ("auto", "-1") else values.parse_count(text)


def _parse_router_directory(text: str) -> str:
    if text.strip().lower() in ("", "embedded"):
        return "embedded"
    # A daemon's HOST:PORT must parse: a router with --prefill may inherit it from KVFERRY_DIRECTORY. Other routers refuse it.
    try:
        return values.parse_directory(text)
    except ValueError:
        raise ValueError("expected embedded or a Redis URL such as redis://HOST:PORT") from None


def _parse_object_url(text: str) -> str:
    """Normalize an object store URL, which its client validates. A local path becomes a ``file://`` URL."""
    text = text.strip()
    if text.startswith(("/", "~", "./", "../", "file://~")):
        return values.file_path(text.removeprefix("file://")).resolve().as_uri()
    scheme, colon, rest = text.partition(":/")
    if not colon:
        raise ValueError("expected a URL such as s3://BUCKET/PREFIX, or an absolute path")
    return scheme.lower() + colon + rest


def _parse_node(text: str) -> str:
    """Parse a node name, or the HOST:PORT of a daemon's control API."""
    return values.parse_target(text) if text.rstrip("/").rpartition(":")[2].isdecimal() and ":" in text else text


_cluster = partial(option, group="cluster")
_http = partial(option, group="HTTP server")
_memory = partial(option, group="memory")
_model = partial(option, group="model")
_network = partial(option, group="network")
_routing = partial(option, group="routing")
_storage = partial(option, group="storage tiers")
_tenants = partial(option, group="tenants")
_transfer = partial(option, group="KV transfer")

# Options that several commands share. Each call creates a new dataclass field.
_host = partial(_http, "127.0.0.1", "Address on which the HTTP API listens.", values.parse_host)
_port = partial(_http, help_text="Port of the HTTP API. 0 selects a free port.", parser=values.parse_port)
_request_timeout = partial(
    _http,
    None,
    "Deadline for a whole request, including generation. Without it, a request times out only after 120s with no output. "
    "0 or none lifts both limits (to 7 days).",
    lambda text: _parse_timeout(text) or _NO_TIMEOUT_SECONDS,
    metavar="DURATION",
)
_placement = partial(
    _routing,
    Placement.PREFIX,
    "How instances are selected. prefix: weigh cached prefixes against load. load: fewest requests in flight.",
)
_model_name = partial(
    _model,
    "HuggingFaceTB/SmolLM2-135M-Instruct",  # Apache-2.0, and small enough for two CPU cores.
    "Hugging Face model ID or local model directory.",
    values.parse_name,
    metavar="MODEL",
)
_dtype = partial(
    _model, "float32", "Data type of the weights and KV cache. Short forms such as bf16 are accepted.", values.parse_dtype
)
_context = partial(
    _model,
    0,
    "Maximum sequence length in tokens (8k is 8000, 8K is 8192). 0 or auto uses the model's limit.",
    _parse_context,
    metavar="N",
    default_text="auto",
)
# Other requests wait for a prefill step, which takes about 1 s for 256 tokens of the default model on one core.
_chunk_tokens = partial(_model, 256, "Maximum number of prompt tokens per step (chunked prefill).", positive=True)
_pool_bytes = partial(
    _memory,
    DEFAULT_POOL_BYTES,
    "Size of the shared-memory arena for each rank's KV blocks. The default grows to fit a vLLM's KV cache.",
    parse_size,
    positive=True,
)
_arena_dir = partial(
    _memory,
    None,
    "Back the arena with a file on this mount (hugetlbfs or /dev/shm) instead of anonymous shared memory.",
    metavar="DIR",
)
_disk_bytes = partial(_storage, 16 << 30, "Size of a daemon's disk tier. The space is reserved on first use.", parse_size)
_disk_write = partial(
    _storage,
    DiskWrite.THROUGH,
    "When cached blocks are written to disk. through: soon after they are stored. back: once three quarters of the pool is "
    "unwritten; unwritten blocks are lost when the daemon exits.",
)
_object_url = partial(
    _storage,
    "",
    "Object store to which cached blocks are copied for all nodes to read: s3://BUCKET/PREFIX, gs://..., az://... or file:///DIR.",
    _parse_object_url,
)
_path = partial(
    _transfer,
    PathPolicy.AUTO,
    "Data path for sending KV, where PATH is shm, rdma or tcp. auto: shm on the same host, otherwise rdma, otherwise tcp. "
    "PATH or require=PATH: that path only. prefer=PATH: try it first. allow=PATH,PATH: the first of these that works.",
    PathPolicy.parse,
    metavar="POLICY",
)
_verify = partial(
    _transfer, Verify.SAMPLED, "Which received blocks are checked against the sender's checksums: none, a sample, or all."
)
_quota = partial(
    _tenants,
    (),
    "Limit a namespace to a size (acme=2GiB) or percentage (acme=10%) of each pool, and to the same fraction of the disk tier. "
    "At its limit, a namespace evicts its own blocks.",
    lambda text: tuple(map(Quota.parse, name_list(text))),
    metavar="NAME=LIMIT",
)
_bandwidth = partial(
    _tenants,
    (),
    "Relative weight of a namespace (acme=3) when several compete for the link to a peer. Other namespaces have weight 1.",
    lambda text: tuple(map(Bandwidth.parse, name_list(text))),
    metavar="NAME=WEIGHT",
)
_advertise = partial(
    _network, "", "Address announced in place of --listen. The port defaults to the bound port.", values.parse_advertised
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Common:
    """Options that every command has."""

    log_level: str = option("info", "Minimum severity of log messages.", logs.parse_level, choices=logs.LEVELS)
    die_with_parent: bool = option(False, "Exit when the parent process exits. kvferry up sets this for its children.")

    def set_up_tool(self, name: str) -> None:
        """Apply these options in a short-lived command. At the default log level it prints only warnings and errors."""
        if self.log_level != "info":
            logs.set_up(name, self.log_level)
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
        """Show the fields with URL credentials redacted. Subclasses inherit this by setting ``repr=False``."""
        fields = {field.name: getattr(self, field.name) for field in dataclasses.fields(self)}
        shown = (f"{name}={redact(value) if isinstance(value, str) else value!r}" for name, value in fields.items())
        return f"{type(self).__name__}({', '.join(shown)})"


def _parse_engine_url(text: str) -> str:
    port = text.strip().removeprefix(":")
    return port if port.isdecimal() and values.parse_port(port) else values.parse_url(text)


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class DaemonConfig(Common):
    """Run the sidecar daemon for one engine. It owns the KV memory, caches blocks and transfers them to other daemons."""

    node: str = _cluster(
        "",
        "Unique name of this daemon and its engine in the cluster. By default, the host name, followed by the last component of "
        "--socket-dir if that is set.",
        values.parse_name,
    )
    socket_dir: Path = _cluster(
        DEFAULT_SOCKET_DIR,
        "Directory for the Unix sockets used by the engine and by local peers.",
        metavar="DIR",
        default_text=str(DEFAULT_SOCKET_DIR.with_name("kvferry-UID")),
    )
    directory: str = _cluster(
        "",
        "Cluster directory to register with: a router's --directory-listen address (HOST:PORT or unix:PATH), or a Redis URL. "
        "Without it, routers do not discover the engine and the store is not shared.",
        values.parse_directory,
    )
    role: Role | None = _cluster(
        None,
        "Role under which a vLLM is announced to routers. By default, that of its kv_role. A vLLM is announced only if this "
        "option or --engine-url is set.",
        partial(values.parse_enum, members=(Role.PREFILL, Role.DECODE, Role.BOTH)),
        variable="ENGINE_ROLE",
        metavar="{prefill,decode,both}",
    )
    engine_url: str = _cluster(
        "",
        "URL at which routers reach the vLLM, or its port on the daemon's advertised host. With --role, the default is 8000.",
        _parse_engine_url,
    )
    store_bytes: int = _memory(
        0,
        "Size of the KV store (shared prefix cache) for each rank of a vLLM. 0 disables it. The disk and object tiers and quotas "
        "then apply to each rank's store.",
        parse_size,
    )
    listen: str = _network("127.0.0.1:0", "Address of the gRPC control API. Port 0 selects a free port.", values.parse_target)
    advertise: str = _advertise()
    data_listen: str = _network(
        "127.0.0.1:0", "Address on which peers open data connections. Port 0 selects a free port.", values.parse_address
    )
    data_advertise: str = _network(
        "", "Address announced in place of --data-listen. The port defaults to the bound port.", values.parse_advertised
    )
    pool_bytes: int = _pool_bytes()
    arena_dir: Path | None = _arena_dir()
    disk_dir: Path | None = _storage(
        None, "Directory on a local disk for the disk tier, which keeps blocks across evictions and restarts.", metavar="DIR"
    )
    disk_bytes: int = _disk_bytes()
    object_url: str = _object_url()
    disk_write: DiskWrite = _disk_write()
    path: PathPolicy = _path()
    eviction: Eviction = _memory(
        Eviction.S3FIFO,
        "Which cached blocks are evicted first. s3fifo: blocks used only once. lru: least recently used. ttl: as lru, and blocks "
        "also expire after --ttl. gdsf: lowest recomputation cost, weighted by hit count.",
    )
    ttl: float = _memory(
        600.0,
        "Idle time after which a cached block expires. Requires --eviction ttl.",
        partial(parse_duration, allow_infinite=True),
        metavar="DURATION",
    )
    quota: tuple[Quota, ...] = _quota()
    bandwidth: tuple[Bandwidth, ...] = _bandwidth()
    streams: int = _transfer(2, "Number of TCP connections or RDMA queue pairs to each peer.", positive=True)
    verify: Verify = _verify()
    data_from: str = _transfer(
        "",
        "Local source addresses for TCP data connections, used round-robin. Give one per NIC.",
        lambda text: ",".join(map(values.parse_host, name_list(text))),
        metavar="IP",
        repeatable=True,
    )

    def warnings(self) -> Iterator[str]:
        yield from _tenant_warnings(self.quota, self.bandwidth)
        if self.disk_dir is None:
            yield from self._ignored("without --disk-dir", "disk_bytes", "disk_write")
        if not self.directory:
            yield from self._ignored("without --directory", "role", "engine_url")
        if self.eviction is not Eviction.TTL:
            yield from self._ignored("without --eviction ttl", "ttl")
        elif not self.ttl:
            yield "--ttl 0 expires cached blocks immediately; use --ttl never to disable expiry"
        if self.path == PathPolicy.SHM:
            yield from self._ignored("with --path shm", "streams", "data_from")
        if self.listen.startswith("unix:"):
            yield from self._ignored("when --listen is a Unix socket", "advertise")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class WorkerConfig(Common):
    """Run the reference PyTorch engine, attached to a daemon on the same host."""

    role: Role = _cluster(MISSING, "Which phases of a request this worker runs.", metavar="{prefill,decode,both}")
    model: str = _model_name()
    socket_dir: Path = _cluster(MISSING, "The --socket-dir of this worker's daemon.", metavar="DIR")
    listen: str = _network("127.0.0.1:0", "Address of the worker's gRPC API. Port 0 selects a free port.", values.parse_target)
    advertise: str = _advertise()
    threads: int = _model(1, "Number of PyTorch threads. More than one helps only if the host has idle cores.", positive=True)
    dtype: str = _dtype()
    block_tokens: int = _model(16, "Tokens per KV block.", positive=True)
    chunk_tokens: int = _chunk_tokens()
    max_sequences: int = _model(64, "Maximum number of sequences per step.", positive=True)
    context: int = _context()

    def warnings(self) -> Iterator[str]:
        if self.role is Role.STORE:
            yield "a worker with --role store serves no requests"
        if self.listen.startswith("unix:"):
            yield from self._ignored("when --listen is a Unix socket", "advertise")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class RouterConfig(Common):
    """Serve the OpenAI-compatible API and route each request to a prefill and a decode instance."""

    host: str = _host()
    port: int = _port(8000)
    directory: str = _cluster(
        "embedded",
        "Where cluster state is kept: embedded in this router, or at a Redis URL that several routers share.",
        _parse_router_directory,
        metavar="{embedded,URL}",
    )
    directory_listen: str = _cluster(
        "127.0.0.1:0", "Address on which daemons register with the embedded directory. May be unix:PATH.", values.parse_target
    )
    request_timeout: float | None = _request_timeout()
    idle_timeout: float | None = _http(
        None,
        "Longest wait for a request's first token, and between its tokens. 0 or none lifts the limit.",
        lambda text: _parse_timeout(text) or _NO_TIMEOUT_SECONDS,
        metavar="DURATION",
        default_text="--request-timeout if set, else 120s",
    )
    max_body_bytes: int = _http(8 << 20, "Maximum size of a request body.", parse_size, positive=True)
    max_requests: int | None = _http(
        None,
        "Maximum number of concurrent requests. Further requests get HTTP 429.",
        positive=True,
        default_text="256 per decode instance",
    )
    stop_seconds: float = _http(
        25, "Grace period for requests in flight after SIGTERM. A second signal aborts them.", parse_duration
    )
    placement: Placement = _placement()
    prefill: tuple[str, ...] = _routing(
        (),
        "URLs of running vLLM prefill instances. Requires --decode.",
        values.list_of(values.parse_url),
        variable="PREFILL_URLS",
        metavar="URL",
    )
    decode: tuple[str, ...] = _routing(
        (),
        "URLs of running vLLM decode instances. Requires --prefill.",
        values.list_of(values.parse_url),
        variable="DECODE_URLS",
        metavar="URL",
    )
    share_prompts: SharePrompts = _routing(
        SharePrompts.NEVER,
        "Split long prefills between the prefill and decode instances. idle: split when the decode instance has no requests in "
        "flight. never: disable splitting. Applies to vLLM only.",
        aliases=("--split-prefill",),
    )
    stall_timeout: float = _routing(
        20.0,
        "Eject a vLLM instance that has requests but makes no progress for this long. Must exceed its longest engine step. "
        "0 or none disables ejection.",
        lambda text: _parse_timeout(text) or _NO_TIMEOUT_SECONDS,
        metavar="DURATION",
    )

    def warnings(self) -> Iterator[str]:
        if "://" in self.directory:
            yield from self._ignored("with a Redis directory", "directory_listen")
        elif self.prefill:
            yield from self._ignored("unless it is a Redis URL", "directory")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class UpConfig(Common):
    """Options of a local cluster, shared by ``up``, ``demo`` and the serving benchmarks."""

    model: str = _model_name()
    prefill: int = _cluster(1, "Number of prefill instances, each with its own daemon.", positive=True)
    decode: int = _cluster(1, "Number of decode instances, each with its own daemon.", positive=True)
    host: str = _host()
    port: int = _port(8000)
    path: PathPolicy = _path()
    verify: Verify = _verify()
    pool_bytes: int = _pool_bytes()
    arena_dir: Path | None = _arena_dir()
    quota: tuple[Quota, ...] = _quota()
    bandwidth: tuple[Bandwidth, ...] = _bandwidth()
    disk_dir: Path | None = _storage(
        None,
        "Directory for the disk tier, which keeps blocks across evictions and restarts. Each prefill daemon gets a subdirectory.",
        metavar="DIR",
    )
    disk_bytes: int = _disk_bytes()
    object_url: str = _object_url()
    disk_write: DiskWrite = _disk_write()
    prefill_block_tokens: int = _model(16, "Tokens per KV block on prefill instances of the reference engine.", positive=True)
    decode_block_tokens: int = _model(16, "Tokens per KV block on decode instances of the reference engine.", positive=True)
    chunk_tokens: int = _chunk_tokens()
    dtype: str = _dtype()
    context: int = _context()
    request_timeout: float | None = _request_timeout()
    placement: Placement = _placement()
    run_dir: Path | None = _cluster(
        None, "Directory for sockets and logs. By default, a temporary directory that is removed on exit.", metavar="DIR"
    )

    def warnings(self) -> Iterator[str]:
        yield from _tenant_warnings(self.quota, self.bandwidth)
        if self.disk_dir is None:
            yield from self._ignored("without --disk-dir", "disk_bytes", "disk_write")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class _EngineClusterConfig(UpConfig):
    """Options of a local cluster whose engine the user selects."""

    engine: Engine = _cluster(
        Engine.REFERENCE,
        "Inference engine. reference (or torch): the built-in PyTorch engine. vllm: vLLM, installed in the same environment.",
        _parse_engine,
        metavar="{reference,vllm}",
        default_text="reference",
    )

    def warnings(self) -> Iterator[str]:
        yield from UpConfig.warnings(self)  # super() without arguments fails in a dataclass with slots.
        if self.engine is Engine.VLLM:
            yield from self._ignored("with --engine vllm", "prefill_block_tokens", "decode_block_tokens", "chunk_tokens")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class UpCommandConfig(_EngineClusterConfig):
    """Run a router, daemons and engines on this host until interrupted. Processes that exit are restarted."""

    store_bytes: int = _memory(
        0,
        "Size of the KV store (shared prefix cache) for each prefill rank. 0 disables it. Requires --engine vllm. "
        "Sliding-window models do not use the store.",
        parse_size,
    )
    prefill_tp_size: int = _model(
        1, "Tensor-parallel size of each prefill instance. Requires --engine vllm.", positive=True, metavar="N"
    )
    decode_tp_size: int = _model(
        1, "Tensor-parallel size of each decode instance. Requires --engine vllm.", positive=True, metavar="N"
    )
    vllm_args: str = _model(
        "",
        "Extra arguments for every vllm serve, quoted as for a shell: --vllm-args='--enforce-eager --max-num-seqs 8'.",
        lambda text: shlex.join(shlex.split(text)),
    )

    def warnings(self) -> Iterator[str]:
        yield from _EngineClusterConfig.warnings(self)
        if self.engine is not Engine.VLLM:
            yield from self._ignored("without --engine vllm", "prefill_tp_size", "decode_tp_size", "vllm_args")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class DemoConfig(_EngineClusterConfig):
    """Start a local cluster, send it two requests, and check that the tokens equal those of a single engine."""

    port: int = _port(0)
    json: bool = option(False, "Print the results as JSON.")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class DoctorConfig(Common):
    """Check this host's memory, network, RDMA devices and packages, and suggest a fix for each problem."""

    host: str = option("127.0.0.1", "Address on which the HTTP API will listen.", values.parse_host, group="checks")
    port: int = option(8000, "Port that must be free for the HTTP API. 0 accepts any.", values.parse_port, group="checks")
    pool_bytes: int = option(1 << 30, "Arena size that must fit in memory.", parse_size, group="checks")
    directory: str = option(
        "",
        "Cluster directory that must respond: a router's --directory-listen address (HOST:PORT or unix:PATH), or a Redis URL.",
        values.parse_directory,
        group="checks",
    )
    require: tuple[DataPath, ...] = option((), "Data paths that must work.", some_of(*PathPolicy.AUTO.paths), group="checks")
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
        _parse_timeout,
        variable="DOCTOR_WAIT",
        metavar="DURATION",
        group="two-host check",
    )
    json: bool = option(False, "Print the results as JSON.")

    def warnings(self) -> Iterator[str]:
        if not self.listen and not self.peer:
            yield from self._ignored("without --listen or --peer", "wait")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class DrainConfig(Common):
    """Take nodes out of service. Each finishes its requests, migrates its cached blocks to a peer, and exits."""

    nodes: tuple[str, ...] = option(
        MISSING,
        "Node name, or the HOST:PORT of a daemon's control API. Several nodes drain concurrently.",
        values.list_of(_parse_node),
        operand="NODE",
    )
    router: str = option("http://127.0.0.1:8000", "Router that resolves node names.", values.parse_url)
    timeout: float = option(
        60.0,
        "Time after which a node exits even if requests are still in flight. 0 exits immediately.",
        _parse_timeout,
        metavar="DURATION",
    )
    json: bool = option(False, "Print only the final results, as JSON.")


def _tenant_warnings(quotas: Sequence[Quota], weights: Sequence[Bandwidth]) -> Iterator[str]:
    """Warn about probable mistakes in per-namespace settings. Namespaces are secret salts, so the messages omit them."""
    for flag, entries in (("--quota", quotas), ("--bandwidth", weights)):
        if len({entry.namespace for entry in entries}) < len(set(entries)):
            yield f"{flag} has several values for one namespace; the last one applies"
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
