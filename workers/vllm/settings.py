"""Parses the connector's settings in ``kv_connector_extra_config``. Pure (no I/O)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from kvferry.common.values import (
    file_path,
    parse_bool,
    parse_duration,
    parse_enum,
    parse_name,
    parse_size,
)
from kvferry.config import DEFAULT_SOCKET_DIR
from kvferry.errors import ConfigError
from kvferry.types import DevicePath
from kvferry.workers.session.sidecar_options import parse_sidecar_setting, read_sidecar_variable

_RANK = "{rank}"
_DP_RANK = "{dp_rank}"
_UNEQUAL_SIZES = "Delete it. Unequal tensor-parallel sizes work without it."
_REMOVED = {
    "listen": "Delete it. The sidecar serves hand-offs, at the addresses of its options listen and data_listen.",
    "max_tp_size": _UNEQUAL_SIZES,
    "most_ranks": _UNEQUAL_SIZES,
}
_PARSERS: dict[str, Callable[[str], object]] = {
    "socket_dir": file_path,
    "store_dir": file_path,
    "mtls_dir": file_path,
    "attach_seconds": parse_duration,
    "load_seconds": parse_duration,
    "keep_seconds": parse_duration,
    "weight_version": parse_name,
    "staging_bytes": parse_size,
    "gpudirect": parse_bool,
    "device_path": lambda text: parse_enum(text, DevicePath),
    "reshard": parse_bool,
    "handoff_connector": parse_name,
}


@dataclass(frozen=True, slots=True)
class Settings:
    """The connector's settings.

    Attributes:
        socket_dir: The sidecar's socket directory. If it is None, a sidecar that the engine starts uses a temporary directory,
            and without such a sidecar hand-offs are disabled.
        attach_seconds: How long the engine waits for its sidecar before it starts without one.
        load_seconds: How long a decode instance waits for KV before it recomputes the prompt.
        keep_seconds: How long a prefill instance holds KV that has not been requested.
        store_dir: The socket directory of a separate store daemon. With None, the sidecar's store is used if it has one.
        weight_version: The operator's name for the weights loaded at start; empty to identify them by their files.
        mtls_dir: The directory of the mTLS certificate for calls that bypass the sidecar. It must be a sidecar's
            certificate. With None, those connections are not encrypted.
        staging_bytes: The maximum size of each rank's pinned staging pool, if the KV cache is on a device.
        gpudirect: Whether the sidecar's RDMA NIC should read KV directly from the device.
        reshard: Whether to hand KV off in a format that is the same for all parallel sizes.
        device_path: Whether hand-offs go from device to device, and how.
        sidecar: The options of the sidecar that the engine starts, or None if it starts none.
        handoff_connector: The child of a MultiConnector that performs the hand-offs; empty to go by what the children declare.
    """

    socket_dir: Path | None
    attach_seconds: float = 30.0
    load_seconds: float = 30.0
    keep_seconds: float = 60.0
    store_dir: Path | None = None
    weight_version: str = ""
    mtls_dir: Path | None = None
    staging_bytes: int = 2 << 30
    gpudirect: bool = False
    reshard: bool = False
    device_path: DevicePath = DevicePath.STAGED
    sidecar: Mapping[str, object] | None = field(default=None, repr=False)
    handoff_connector: str = ""

    @property
    def is_direct(self) -> bool:
        return self.device_path is not DevicePath.STAGED

    @property
    def has_daemon_per_rank(self) -> bool:
        return _RANK in str(self.socket_dir)

    @property
    def has_daemon_per_engine(self) -> bool:
        return _DP_RANK in str(self.socket_dir)

    def of_rank(self, rank: int, dp_rank: int = 0) -> Settings:
        """Return one rank's settings, in whose directories the placeholders are replaced."""
        own = [
            folder and Path(str(folder).replace(_RANK, str(rank)).replace(_DP_RANK, str(dp_rank)))
            for folder in (self.socket_dir, self.store_dir)
        ]
        return replace(self, socket_dir=own[0], store_dir=own[1])


def settings_of(extra: Mapping[str, Any], ranks: int = 1) -> Settings:
    """Parse ``kv_connector_extra_config`` for an engine with ``ranks`` ranks.

    Raises:
        ConfigError: A setting is unknown or invalid, or several ranks would share a separate store daemon.
    """
    parsed: dict[str, Any] = {}
    extra = dict(extra)
    sidecar = _parse_sidecar(extra.pop("sidecar", None))
    if sidecar and (nested := sidecar.pop("socket_dir", None)) and extra.setdefault("socket_dir", nested) != nested:
        raise _invalid("socket_dir and the socket_dir in sidecar have different values")
    for name, value in extra.items():
        if name in _REMOVED:
            raise _invalid(f"the setting {name} has been removed", _REMOVED[name])
        if name not in _PARSERS:
            raise _invalid(f"{name} is not a known setting", f"The settings are: {', '.join(['sidecar', *_PARSERS])}.")
        if value is not None and value != "":
            parsed[name] = _parse(name, value, _PARSERS[name])
    socket_dir = None if "store_dir" in parsed or sidecar is not None else DEFAULT_SOCKET_DIR
    settings = Settings(**{"socket_dir": socket_dir, **parsed}, sidecar=sidecar)
    if settings.store_dir == settings.socket_dir:
        return replace(settings, store_dir=None)
    if ranks > 1 and settings.store_dir is not None and _RANK not in str(settings.store_dir):
        raise ConfigError(
            f"kv_connector_extra_config names one store_dir for {ranks} ranks",
            why="a separate store sidecar serves one rank",
            hint=f"Remove store_dir and start the sidecar with --store-bytes, or put {_RANK} in the path.",
        )
    return settings


def add_variables(extra: Mapping[str, Any], environ: Mapping[str, str]) -> Mapping[str, Any]:
    """Return ``extra`` with the sidecar of ``KVFERRY_SIDECAR`` and its certificate, unless it chooses a sidecar itself."""
    if extra.keys() & {"sidecar", "socket_dir", "store_dir"} or (sidecar := read_sidecar_variable(environ)) is None:
        return extra
    return {"sidecar": sidecar, "mtls_dir": sidecar.get("mtls_dir") or environ.get("KVFERRY_MTLS_DIR"), **extra}


def parse_weight_version(value: object) -> str:
    """Return an operator's weight version as text. Raises ValueError unless it is a non-empty string or a number."""
    return parse_name(_as_text(value))


def _parse_sidecar(value: object) -> dict[str, object] | None:
    try:
        # Accept a boolean as a string too, because vLLM's dotted command-line flags and templates can turn it into text.
        return parse_sidecar_setting(
            parse_bool(value) if value and isinstance(value, str) else False if value in (None, "") else value
        )
    except ValueError as error:
        raise _invalid(f"sidecar: {error}") from None


def _parse(name: str, value: object, parser: Callable[[str], object]) -> object:
    try:
        return parser(str(value) if parser is parse_bool else _as_text(value))
    except ValueError as error:
        raise _invalid(f"{name} is {value!r}: {error}") from None


def _as_text(value: object) -> str:
    if isinstance(value, bool) or not isinstance(value, str | int | float | Path):
        raise ValueError("expected a string or a number")
    return str(value)


def _invalid(why: str, hint: str = "") -> ConfigError:
    return ConfigError("kv_connector_extra_config is invalid", why=why, hint=hint)
