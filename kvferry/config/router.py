"""Options of ``kvferry router``."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import ClassVar

from kvferry.common import values
from kvferry.common.options import option
from kvferry.common.values import parse_duration, parse_size
from kvferry.config.admission import AdmissionOptions, objective_warnings
from kvferry.config.choices import Engine, Placement
from kvferry.config.common import (
    NO_TIMEOUT_SECONDS,
    UNSET_LISTEN,
    DefaultNumber,
    cluster_option,
    host_option,
    http_option,
    is_unset,
    parse_timeout,
    placement_option,
    port_option,
    request_timeout_option,
    routing_option,
)

_SHARED_STOP_SECONDS = 1800.0
_file_option = partial(option, None, group="security", metavar="FILE")

# Load balancers keep idle connections for up to about an hour. A request that is sent while the router closes one is lost.
KEEP_ALIVE_TIMEOUT_SECONDS = 4200.0


def _parse_keep_alive(text: str) -> float:
    seconds = parse_timeout(text)
    if 0 < seconds < 0.1:
        raise ValueError("expected at least 100ms, or 0 to send no comments")
    return 0.0 if seconds >= NO_TIMEOUT_SECONDS else seconds


def _parse_probe_interval(text: str) -> float:
    seconds = parse_timeout(text)
    if 0 < seconds < 1:
        raise ValueError("expected at least 1s, or 0 to turn link monitoring off")
    return 0.0 if seconds >= NO_TIMEOUT_SECONDS else seconds


def _parse_audit_rate(text: str) -> float:
    if not 0 <= (rate := values.parse_number(text)) <= 1:
        raise ValueError("expected a fraction between 0 and 1")
    return rate


def _parse_origin(text: str) -> str:
    """Return an origin as browsers send it: in lower case, and without the scheme's default port."""
    origin = text.lower().removesuffix("/")
    if not re.fullmatch(r"\*|[a-z][a-z0-9+.-]*://([a-z0-9._-]+|\[[0-9a-f:]+\])(:\d{1,5})?", origin):
        raise ValueError("expected * or SCHEME://HOST[:PORT], without a path")
    return origin.removesuffix({"http": ":80", "https": ":443"}.get(origin.partition(":")[0], ""))


def _parse_router_directory(text: str) -> str:
    if text.strip().lower() in ("", "embedded"):
        return "embedded"
    # A daemon's HOST:PORT must parse: a router with --prefill may inherit it from KVFERRY_DIRECTORY. Other routers refuse it.
    try:
        return values.parse_directory(text)
    except ValueError:
        raise ValueError("expected embedded or a Redis URL such as redis://HOST:PORT") from None


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class RouterConfig(AdmissionOptions):
    """Serve the OpenAI-compatible API and route each request to a prefill and a decode instance."""

    REMOVED_FLAGS: ClassVar[dict[str, str]] = dict.fromkeys(
        ("--split-prefill", "--share-prompts"), "Delete it. The prefill instance computes the whole prompt."
    )

    host: str = host_option()
    port: int = port_option(8000)
    directory: str = cluster_option(
        "embedded",
        "Where cluster state is kept: embedded in this router, or at a Redis URL that several routers share.",
        _parse_router_directory,
        metavar="{embedded,URL}",
    )
    directory_listen: str = cluster_option(
        UNSET_LISTEN, "Address on which sidecars register with the embedded directory. May be unix:PATH.", values.parse_target
    )
    admin_listen: str = cluster_option(
        "127.0.0.1:0", "Address of the gRPC admin API. Port 0 selects a free port. May be unix:PATH.", values.parse_target
    )
    request_timeout: float | None = request_timeout_option()
    idle_timeout: float | None = http_option(
        None,
        "Longest wait for a request's first token, and between its tokens. 0 or none lifts the limit. By default, "
        "time behind other requests does not count while the engines work.",
        lambda text: parse_timeout(text) or NO_TIMEOUT_SECONDS,
        metavar="DURATION",
        default_text="--request-timeout if set, else 120s",
    )
    sse_keep_alive: float | None = http_option(
        None,
        "Send an SSE comment whenever a vLLM or SGLang stream has been silent for this long, also before its first token. "
        "The first one commits the response to status 200, so later refusals become error events. 0 or none sends nothing.",
        _parse_keep_alive,
        metavar="DURATION",
        default_text="45s, with a blank line for the comment",
    )
    keep_alive_timeout: float = http_option(
        KEEP_ALIVE_TIMEOUT_SECONDS,
        "How long a client's connection stays open between requests. Keep it above the idle timeout of a load balancer in front.",
        parse_duration,
        positive=True,
    )
    ignore_reserved_fields: bool = http_option(
        False,
        "Remove the fields of a vLLM request that only the router may set, such as kv_transfer_params.do_remote_prefill, "
        "instead of refusing the request.",
    )
    no_inference: bool = http_option(False, "Refuse clients' requests, so that none can go around the fleet's own router.")
    max_body_bytes: int = http_option(64 << 20, "Maximum size of a request body.", parse_size, positive=True)
    max_inflight_bytes: int = http_option(
        1 << 30,
        "Memory for running and waiting requests, which is mostly their bodies. Beyond it, requests get 429.",
        parse_size,
        positive=True,
    )
    allowed_origins: tuple[str, ...] = http_option(
        (),
        "Origins whose web pages may call the inference API (CORS), such as https://chat.example.com, or * for all.",
        values.list_of(_parse_origin),
        metavar="ORIGIN",
    )
    stop_seconds: float = http_option(
        DefaultNumber(25),
        "Grace period for requests in flight after SIGTERM. A second signal aborts them.",
        parse_duration,
        default_text="30m with a Redis directory, else 25s",
    )
    placement: Placement = placement_option()
    placement_plugin: str = routing_option(
        "", "Name of a policy in the entry point group kvferry.placement. If it fails, --placement decides.", metavar="NAME"
    )
    prefill: tuple[str, ...] = routing_option(
        (),
        "URLs of running prefill instances. Requires --decode.",
        values.list_of(values.parse_url),
        variable="PREFILL_URLS",
        metavar="URL",
    )
    decode: tuple[str, ...] = routing_option(
        (),
        "URLs of running decode instances. Requires --prefill.",
        values.list_of(values.parse_url),
        variable="DECODE_URLS",
        metavar="URL",
    )
    expected_models: tuple[str, ...] = routing_option(
        (),
        "Models that get 503 instead of 404 before any instance has served them. Routers remember served models in Redis, so "
        "this is needed only with an embedded directory, or for a model that starts without instances.",
        values.list_of(str),
        metavar="NAME",
    )
    scale_to_zero: tuple[str, ...] = routing_option(
        (),
        "Models whose instances an autoscaler starts on demand. While one has none, the router stays ready, and the model's "
        "requests wait for up to 30 minutes.",
        values.list_of(str),
        metavar="NAME",
    )
    engine: Engine = routing_option(
        Engine.VLLM,
        "Engine of the --prefill and --decode instances, and of models that have had no instance yet. Sidecars "
        "announce the engine of theirs.",
        partial(values.parse_enum, members=(Engine.VLLM, Engine.SGLANG)),
        variable="ROUTER_ENGINE",
        metavar="{vllm,sglang}",
    )
    stall_timeout: float = routing_option(
        20.0,
        "Eject a vLLM or SGLang instance that has requests but makes no progress for this long. Must exceed its longest "
        "engine step. 0 or none disables ejection.",
        lambda text: parse_timeout(text) or NO_TIMEOUT_SECONDS,
        metavar="DURATION",
    )
    max_failovers: int = routing_option(
        2, "How often a stream may continue on another instance after its decode instance fails. 0 disables failover and moves."
    )
    link_probe_interval: float = routing_option(
        15.0,
        "How often each sidecar measures its links to four peers on other hosts. It grows in fleets of 150 or more. "
        "0 or none turns link monitoring off.",
        _parse_probe_interval,
        metavar="DURATION",
    )
    link_steering: bool = routing_option(True, "Steer requests and rails away from links with an open incident.")
    audit_rate: float = routing_option(
        DefaultNumber(0.005),
        "Fraction of requests whose KV is compared with a recomputation in the background, and the most that this may add to "
        "the prefill work. 0 turns it off. Applies to vLLM and SGLang.",
        _parse_audit_rate,
        default_text="0.005 with KVFERRY_AUDIT_KEY, else 0",
        metavar="FRACTION",
    )
    join_listen: str = option(
        "",
        "Address on which sidecars trade the join token for an mTLS certificate.",
        values.parse_address,
        group="security",
        default_text="the port after --directory-listen, or 7001 with Redis; none if the directory is on loopback",
    )
    http_cert_file: Path | None = _file_option("Serve HTTPS with this PEM certificate chain. Reloaded when it changes.")
    http_key_file: Path | None = _file_option("PEM private key for --http-cert-file, unless that file contains it.")
    api_keys_file: Path | None = _file_option(
        "Require an API key from this TOML file, which gives each key a role and a tenant. Reloaded when it changes."
    )
    admin_key_file: Path | None = _file_option(
        "File with a key for admin actions and prompt search. By itself, it does not make other requests need a key."
    )
    admin_key: str = option(
        "", "As --admin-key-file, but the key itself. Use the variable, because ps shows flags.", group="security", secret=True
    )
    engine_api_key_file: Path | None = _file_option(
        "File with the engines' own API key. It is sent with health checks and, with --api-keys-file, with clients' requests."
    )

    def choose_stop_seconds(self) -> float:
        """Return the grace period. Streams cannot move to another router, but the only router must restart soon."""
        has_peers = "://" in self.directory
        return _SHARED_STOP_SECONDS if has_peers and is_unset(self.stop_seconds) else self.stop_seconds

    def warnings(self) -> Iterator[str]:
        if self.mtls_dir:
            yield from self._ignored("with --mtls-dir", "join_listen")
        yield from objective_warnings(self.ttft_objective, self.tpot_objective)
        if "://" in self.directory:
            yield from self._ignored("with a Redis directory", "directory_listen")
        elif self.prefill:
            yield from self._ignored("unless it is a Redis URL", "directory")
