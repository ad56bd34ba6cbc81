"""Options of ``kvferry daemon``."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from kvferry.common import values
from kvferry.common.values import name_list, parse_duration
from kvferry.config.choices import Bandwidth, PathPolicy, Quota
from kvferry.config.common import (
    DEFAULT_SOCKET_DIR,
    UNSET_LISTEN,
    advertise_option,
    arena_dir_option,
    bandwidth_option,
    cluster_option,
    disk_bytes_option,
    disk_write_option,
    memory_option,
    network_option,
    object_url_option,
    parse_size_or_auto,
    path_option,
    pool_bytes_option,
    quota_option,
    storage_option,
    streams_option,
    tenant_warnings,
    transfer_option,
    verify_option,
)
from kvferry.config.mtls import MtlsOptions
from kvferry.config.rdma import RdmaOptions
from kvferry.types import DiskWrite, Eviction, Role, Verify

NO_ENGINE_URL = "none"


def _parse_rack(text: str) -> str:
    if len(name := text.strip()) > 63 or not name.isprintable():
        raise ValueError("expected at most 63 printable characters")
    return name


def _parse_engine_url(text: str) -> str:
    if (port := text.strip().removeprefix(":")) == NO_ENGINE_URL:
        return port
    return port if port.isdecimal() and values.parse_port(port) else values.parse_url(text)


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class DaemonConfig(RdmaOptions, MtlsOptions):
    """Run the sidecar of one engine. It owns the KV memory, caches blocks and transfers them to other sidecars."""

    node: str = cluster_option(
        "",
        "Unique name of this sidecar and its engine in the cluster. By default, the host name, followed by the last component of "
        "--socket-dir if that is set, and by -2, -3 and so on if another container on this host has that name.",
        values.parse_name,
    )
    socket_dir: Path = cluster_option(
        DEFAULT_SOCKET_DIR,
        "Directory for the Unix sockets used by the engine and by local peers.",
        metavar="DIR",
        default_text=str(DEFAULT_SOCKET_DIR.with_name("kvferry-UID")),
    )
    ready_fd: int | None = cluster_option(
        None,
        "Inherited file descriptor to which the sidecar writes a newline once an engine can attach, for a supervisor.",
        values.parse_count,
        metavar="FD",
    )
    directory: str = cluster_option(
        "",
        "Cluster directory to register with: a router's --directory-listen address (HOST:PORT or unix:PATH), or a Redis URL. "
        "Without it, routers do not discover the engine and the store is not shared.",
        values.parse_directory,
    )
    role: Role | None = cluster_option(
        None,
        "Role under which vLLM or SGLang is announced to routers. By default, the engine's own. It is announced only if this "
        "option or --engine-url is set.",
        partial(values.parse_enum, members=(Role.PREFILL, Role.DECODE, Role.BOTH)),
        variable="ENGINE_ROLE",
        metavar="{prefill,decode,both}",
    )
    engine_url: str = cluster_option(
        "",
        "URL at which routers reach the engine, or its port on the sidecar's advertised host. With --role, the default is 8000. "
        "With none, routers show the engine but never call it.",
        _parse_engine_url,
    )
    rack: str = cluster_option(
        "",
        "Name of the rack, leaf switch or zone whose uplink this host shares with others. Used by --placement auto and joint.",
        _parse_rack,
        metavar="NAME",
    )
    store_bytes: int = memory_option(
        0,
        "Size of the KV store (shared prefix cache) for each engine rank. auto divides half of the host's or container's memory "
        "among its GPUs, and 0 disables the store. The disk and object tiers and quotas apply to each rank's store.",
        parse_size_or_auto,
        metavar="SIZE",
    )
    listen: str = network_option(
        UNSET_LISTEN,
        "Address of the gRPC control API. Port 0 selects a free port. With KVFERRY_TOKEN or --mtls-dir, the default host is the "
        "address from which this host reaches --directory.",
        values.parse_target,
    )
    advertise: str = advertise_option()
    data_listen: str = network_option(
        UNSET_LISTEN,
        "Address on which peers open data connections. Port 0 selects a free port. The default follows the hosts of --listen "
        "and --advertise.",
        values.parse_address,
    )
    data_advertise: str = network_option(
        "", "Address announced in place of --data-listen. The port defaults to the bound port.", values.parse_advertised
    )
    metrics_listen: str = network_option(
        "",
        "Address that serves /metrics, /health and /ready over plain HTTP, such as :9410. Off by default.",
        values.parse_address,
    )
    pool_bytes: int = pool_bytes_option()
    grow_pool: bool = memory_option(
        False, "Let transfer pools grow beyond an explicit --pool-bytes if an engine or client needs more."
    )
    arena_dir: Path | None = arena_dir_option()
    disk_dir: Path | None = storage_option(
        None, "Directory on a local disk for the disk tier, which keeps blocks across evictions and restarts.", metavar="DIR"
    )
    disk_bytes: int = disk_bytes_option()
    object_url: str = object_url_option()
    disk_write: DiskWrite = disk_write_option()
    path: PathPolicy = path_option()
    eviction: Eviction = memory_option(
        Eviction.ADAPTIVE,
        "Which cached blocks are evicted first. adaptive: those least likely to be used soon, as learned from the traffic. "
        "s3fifo: blocks used only once. lru: least recently used. ttl: as lru, and blocks "
        "also expire after --ttl. gdsf: lowest recomputation cost, weighted by hit count.",
    )
    ttl: float = memory_option(
        600.0,
        "Idle time after which a cached block expires. Requires --eviction ttl.",
        partial(parse_duration, allow_infinite=True),
        metavar="DURATION",
    )
    max_retention: float = memory_option(
        24 * 3600.0,
        "Longest time for which a request can protect its cached prefix from eviction. 0 ignores retention hints.",
        parse_duration,
        metavar="DURATION",
    )
    quota: tuple[Quota, ...] = quota_option()
    bandwidth: tuple[Bandwidth, ...] = bandwidth_option()
    max_send_rate: int = transfer_option(
        0,
        "Cap on the total rate at which all ranks send over RDMA and TCP, such as 100Gbit or 10GB/s. 0 disables it.",
        values.parse_rate,
        metavar="RATE",
    )
    streams: int | None = streams_option()
    verify: Verify = verify_option()
    data_from: str = transfer_option(
        "",
        "Local source addresses for TCP data connections, used round-robin. Give one per NIC.",
        lambda text: ",".join(map(values.parse_host, name_list(text))),
        metavar="IP",
        repeatable=True,
    )

    def warnings(self) -> Iterator[str]:
        yield from tenant_warnings(self.quota, self.bandwidth)
        if self.disk_dir is None:
            yield from self._ignored("without --disk-dir", "disk_bytes", "disk_write")
        if not self.directory:
            yield from self._ignored("without --directory", "role", "engine_url")
        if self.eviction is not Eviction.TTL:
            yield from self._ignored("without --eviction ttl", "ttl")
        elif not self.ttl:
            yield "--ttl 0 expires cached blocks immediately; use --ttl never to disable expiry"
        if self.path == PathPolicy.SHM:
            yield from self._ignored("with --path shm", "streams", "data_from", "max_send_rate")
        if self.listen.startswith("unix:"):
            yield from self._ignored("when --listen is a Unix socket", "advertise")
