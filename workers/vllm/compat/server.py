"""Finds the address of vLLM's API server, which is in no configuration that a rank receives.

``multiprocessing`` gives each child its parent's ``sys.argv``, so a rank has the server's command line unless Ray started it.
"""

from __future__ import annotations

import argparse
import logging
import re
from collections.abc import Sequence
from pathlib import Path

from kvferry.workers.hub import repository_of
from kvferry.workers.session.managed_options import ApiServer

__all__ = ["find_api_server", "find_served_name"]

_SERVER_MODULE = re.compile(r"vllm/entrypoints/.*api_server")


def find_api_server(argv: Sequence[str], dp_index: int = 0) -> ApiServer | None:
    """Return the HTTP address at which the command ``argv`` serves the engine ``dp_index``, or None if it serves no HTTP."""
    if "serve" not in argv[1:2] and not (argv and _SERVER_MODULE.search(argv[0])):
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
            parser.set_defaults(**_read_config(Path(path)))
        flags = parser.parse_known_args(words)[0]
    except (argparse.ArgumentError, OSError):
        return None
    if flags.headless or flags.grpc or flags.uds:
        return None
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
