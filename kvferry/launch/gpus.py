"""Gives the vLLM and SGLang servers of a local cluster their GPUs, and takes back the settings that only suit CPUs."""

from __future__ import annotations

import json
import os
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import cycle, islice, pairwise
from math import prod
from pathlib import Path
from typing import Any

from kvferry.common.values import parse_enum
from kvferry.config import UpConfig
from kvferry.config.common import is_unset
from kvferry.errors import ConfigError
from kvferry.launch.cluster import ProcessSpec
from kvferry.types import DevicePath

_DRIVER_FILES = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")
_SHARED_MEMORY_FRACTION = 0.8  # of a GPU, for all servers on it
_CONNECTOR_FLAG = "--kv-transfer-config="
_PATH_VARIABLE = "KVFERRY_DEVICE_PATH"
_SIZE_FLAGS = (
    ("-tp", "--tensor-parallel-size", "--tp-size", "--tp"),
    ("-pp", "--pipeline-parallel-size", "--pp-size"),
    ("-dp", "--data-parallel-size", "--dp-size", "--dp"),
    ("-pcp", "--prefill-context-parallel-size"),
)


def list_gpus() -> list[str]:
    """Return the GPUs that this environment's torch can use, as ``CUDA_VISIBLE_DEVICES`` names them."""
    if not any(Path(path).exists() for path in _DRIVER_FILES):
        return []
    import torch

    count = torch.cuda.device_count()
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    return [each.strip() for each in visible.split(",")][:count] if visible else [str(number) for number in range(count)]


def place_on_gpus(
    specs: Sequence[ProcessSpec], config: UpConfig, gpus: Sequence[str], *, keeps_dtype: bool = False
) -> list[ProcessSpec]:
    """Assign ``gpus`` to the servers in turn. If there are too few, servers share them and divide their memory.

    The engine chooses the dtype and the size of its KV cache, unless the user has. Hand-offs are staged, unless
    ``KVFERRY_DEVICE_PATH`` names another path. Without GPUs, nothing changes.

    Raises:
        ConfigError: One server needs more GPUs than there are, or ``KVFERRY_DEVICE_PATH`` is invalid.
    """
    servers = [spec for spec in specs if gpus and spec.module.endswith("_server")]
    turns = cycle(gpus)
    assigned = dict[str, list[str]]()
    for server in servers:
        if (count := _count_ranks(server.arguments)) > len(gpus):
            hint = "Lower its parallel sizes, or check CUDA_VISIBLE_DEVICES."
            raise ConfigError(f"{server.name} needs {count} GPUs, and this host has {len(gpus)}", hint=hint)
        assigned[server.name] = list(islice(turns, count))
    num_users = Counter(gpu for each in assigned.values() for gpu in each)
    unset = ["--dtype="] * (is_unset(config.dtype) and not keeps_dtype)
    unset += ["--kv-cache-memory-bytes=", "--max-total-tokens="] * is_unset(config.pool_bytes)

    def place(spec: ProcessSpec) -> ProcessSpec:
        arguments = list(spec.arguments)
        environment = dict(spec.environment)
        for prefix in unset:  # The first is the launcher's, and a later one the user's.
            if found := next((each for each in arguments if each.startswith(prefix)), None):
                arguments.remove(found)
        flag = "--mem-fraction-static" if "sglang" in spec.module else "--gpu-memory-utilization"
        if (num_sharing := max(num_users[gpu] for gpu in assigned[spec.name])) > 1 and _read_flag(arguments, flag) is None:
            arguments.append(f"{flag}={_SHARED_MEMORY_FRACTION / num_sharing:.2f}")
        environment["CUDA_VISIBLE_DEVICES"] = ",".join(assigned[spec.name])
        return _open_direct_paths(replace(spec, arguments=tuple(arguments), environment=tuple(environment.items())))

    return [place(spec) if spec.name in assigned else spec for spec in specs]


def _open_direct_paths(server: ProcessSpec) -> ProcessSpec:
    """Set the device path of a server that hands off through kvferry, unless it has one."""
    arguments = list(server.arguments)
    environment = dict(server.environment)
    if _read_flag(arguments, "--disaggregation-transfer-backend") == "kvferry":
        environment.setdefault(_PATH_VARIABLE, _choose_device_path())
    elif found := _find_connector(arguments):
        index, connector = found
        connector.setdefault("kv_connector_extra_config", {}).setdefault("device_path", _choose_device_path())
        arguments[index] = _CONNECTOR_FLAG + json.dumps(connector)
    else:
        return server
    # NIXL has no authentication, and would listen on every interface. UCX does not count NVLink as a network device.
    environment.setdefault("UCX_NET_DEVICES", os.environ.get("UCX_NET_DEVICES", "lo"))
    return replace(server, arguments=tuple(arguments), environment=tuple(environment.items()))


def _find_connector(arguments: Sequence[str]) -> tuple[int, dict[str, Any]] | None:
    """Return the position and the value of the launcher's ``--kv-transfer-config``, if it names kvferry's connector."""
    for index, argument in enumerate(arguments):
        if argument.startswith(_CONNECTOR_FLAG + '{"kv_connector": "KvferryConnector"'):
            return index, json.loads(argument.removeprefix(_CONNECTOR_FLAG))
    return None


def _choose_device_path() -> str:
    text = os.environ.get(_PATH_VARIABLE) or DevicePath.STAGED.value
    try:
        return parse_enum(text, DevicePath).value
    except ValueError as error:
        raise ConfigError(f"invalid {_PATH_VARIABLE} {text!r}", why=str(error)) from None


def _count_ranks(arguments: Sequence[str]) -> int:
    sizes = [_read_flag(arguments, *flags) or "1" for flags in _SIZE_FLAGS]
    if "--enable-dp-attention" in arguments:  # SGLang then divides the tensor-parallel ranks.
        del sizes[2]
    return prod(int(size) if re.fullmatch("[1-9][0-9]*", size) else 1 for size in sizes)


def _read_flag(arguments: Sequence[str], *flags: str) -> str | None:
    """Return the last value of a flag."""
    words = [word for argument in arguments for word in (argument.split("=", 1) if argument.startswith("-") else (argument,))]
    return next((value for flag, value in reversed([*pairwise(words)]) if flag.replace("_", "-") in flags), None)
