"""Finds the address of vLLM's API server, which is in no configuration that a rank receives.

``multiprocessing`` gives each child its parent's ``sys.argv``, so a rank has the server's command line unless Ray started it.
For those ranks, the server puts its address into a variable that vLLM copies to Ray's actors.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import re
import socket
from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from kvferry.common.host_addresses import WILDCARDS, choose_own_host
from kvferry.workers.hub import repository_of
from kvferry.workers.session.managed_options import ApiServer
from kvferry.workers.vllm.compat.siblings import has_kvferry_subclass

_SERVER_MODULE = re.compile(r"vllm/entrypoints/.*api_server")
_CONNECTOR_MODULE = re.compile(r"kv[-_]connector[-_]module[-_]path\W+([\w.]+)")
_DIRECTORY_SETTING = re.compile(r'"directory"\s*:\s*"([^"]+)"')
_SERVER_VARIABLE = "_KVFERRY_API_SERVER"
_COPIED_VARIABLES = "VLLM_RAY_EXTRA_ENV_VARS_TO_COPY"


def find_api_server(argv: Sequence[str], dp_index: int = 0) -> ApiServer | None:
    """Return the HTTP address at which the command ``argv`` serves the engine ``dp_index``, or None if it serves no HTTP."""
    flags = _parse_flags(argv)
    return _locate(flags, dp_index) if flags else None


def publish_api_server(argv: Sequence[str]) -> None:
    """Leave the address in ``argv`` for the ranks that Ray starts, if that command serves HTTP."""
    if (flags := _parse_flags(argv)) is None:
        return
    from vllm.utils.network_utils import get_ip

    setting = _DIRECTORY_SETTING.search(" ".join([*argv, os.environ.get("KVFERRY_SIDECAR", "")]))
    directory = setting[1] if setting else os.environ.get("KVFERRY_DIRECTORY", "")
    host = choose_own_host(directory, get_ip(), os.environ)
    os.environ[_SERVER_VARIABLE] = json.dumps({"flags": vars(flags), "hostname": socket.gethostname(), "ip": host.address})
    copy_to_ray_actors(_SERVER_VARIABLE)


def copy_to_ray_actors(variable: str) -> None:
    copied = os.environ.get(_COPIED_VARIABLES, "")
    if variable not in copied.split(","):
        os.environ[_COPIED_VARIABLES] = f"{copied},{variable}".lstrip(",")


def names_kvferry(argv: Sequence[str]) -> bool:
    """Return whether a command line, or the file of its ``--config``, names kvferry's connector or the module of a subclass."""
    words = [part for word in argv[1:] for part in word.split("=", 1)]
    for flag, value in pairwise(list(words)):
        if flag == "--config" and Path(value).is_file():
            with suppress(OSError):  # vLLM reports a file that it cannot read.
                words.append(Path(value).read_text(errors="replace"))
    text = " ".join(words)
    return "KvferryConnector" in text or any(map(has_kvferry_subclass, _CONNECTOR_MODULE.findall(text)))


def is_serve_command(argv: Sequence[str]) -> bool:
    return "serve" in argv[1:2] or bool(argv and _SERVER_MODULE.search(argv[0]))


def is_run_by_server(argv: Sequence[str]) -> bool:
    """Return whether only vLLM's own HTTP server can call this process's engine."""
    return _SERVER_VARIABLE in os.environ or (is_serve_command(argv) and "--grpc" not in argv)


def has_development_routes() -> bool:
    from vllm import envs

    return bool(envs.VLLM_SERVER_DEV_MODE)


def find_published_api_server(dp_index: int = 0) -> ApiServer | None:
    """Return the address from :func:`publish_api_server`, if there is one. Ray may have put this rank on another host."""
    if _SERVER_VARIABLE not in os.environ:
        return None
    published = json.loads(os.environ[_SERVER_VARIABLE])
    server = _locate(argparse.Namespace(**published["flags"]), dp_index)
    if server.host in WILDCARDS and published["hostname"] != socket.gethostname():
        return server._replace(host=published["ip"])
    return server


def _parse_flags(argv: Sequence[str]) -> argparse.Namespace | None:
    """Return the flags that determine the API server's address, or None if the command serves no HTTP over TCP."""
    if not is_serve_command(argv):
        return None
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    for flag in ("--host", "--uds", "--ssl-certfile", "--config"):
        parser.add_argument(flag, default="")
    parser.add_argument("--port", type=int, default=8000)
    parser.add_argument("--data-parallel-start-rank", type=int)
    parser.add_argument("--data-parallel-size-local", type=int, default=1)
    for flag in ("--headless", "--grpc", "--data-parallel-multi-port-external-lb"):
        parser.add_argument(flag, action="store_true")
    words = [_normalize(word) for word in argv[1:]]
    try:
        if path := parser.parse_known_args(words)[0].config:
            known = vars(parser.parse_args([]))  # The file's other values may be secrets.
            parser.set_defaults(**{name: value for name, value in _read_config(Path(path)).items() if name in known})
        flags = parser.parse_known_args(words)[0]
    except (argparse.ArgumentError, OSError):
        return None
    return None if flags.headless or flags.grpc or flags.uds else flags


def _locate(flags: argparse.Namespace, dp_index: int) -> ApiServer:
    offset = 0
    if flags.data_parallel_multi_port_external_lb:
        first = flags.data_parallel_start_rank
        offset = dp_index % flags.data_parallel_size_local if first is None else dp_index - first
    return ApiServer(flags.host or "", flags.port + offset, bool(flags.ssl_certfile))


def find_served_name(configured: str, argv: Sequence[str]) -> str:
    """Return the name under which the API serves the model, given the ``configured`` name in the engine's configuration.

    With HF_HUB_OFFLINE, vLLM puts the path of a Hub model's snapshot there, while its API keeps the name on the command line.
    """
    is_given = any(word.endswith(configured) for word in argv)
    return configured if is_given else repository_of(Path(configured)) or configured


def use_vllm_log_handlers() -> None:
    """Write kvferry's records to vLLM's log. vLLM configures only its own logger, which would hide INFO records."""
    ours = logging.getLogger("kvferry")
    vllms = logging.getLogger("vllm")
    if not ours.hasHandlers():
        ours.handlers = list(vllms.handlers)
        ours.setLevel(vllms.level)


def _normalize(word: str) -> str:
    name, equals, value = word.partition("=")
    short = {
        "-dpr": "--data-parallel-start-rank",
        "-dpl": "--data-parallel-size-local",
        "-dpm": "--data-parallel-multi-port-external-lb",
    }
    return (name.replace("_", "-") if name.startswith("--") else short.get(name, name)) + equals + value


def _read_config(path: Path) -> dict[str, object]:
    import yaml  # type: ignore[import-untyped, unused-ignore]  # vLLM installs PyYAML.

    return {name.replace("-", "_"): value for name, value in (yaml.safe_load(path.read_text()) or {}).items()}
