"""The commands of the README's two recipes. Only their addresses change, to free ports on loopback."""

import json
import re
import shlex
from pathlib import Path

_BLOCKS = re.findall(r"(?s)```sh\n(.*?)```", (Path(__file__).parents[3] / "README.md").read_text())
_COMMANDS = [command for block in _BLOCKS for command in block.split("\n\n")]


def _read_arguments(program, directory):
    commands = (each.removeprefix(program) for each in _COMMANDS if each.startswith(program))
    return [shlex.split(each.replace("ROUTER:7000", directory)) for each in commands]


def read_router_command(directory):
    [arguments] = _read_arguments("~/router/bin/kvferry ", directory)
    return arguments


def read_router_flags(directory):
    [flags] = _read_arguments("~/router/bin/kvferry router --host :: --port 8080", directory)
    return flags


def read_handoff_recipe(directory, role, *, has_store=False, **options):
    """Return the first ``--kv-transfer-config``, with further ``options`` for its sidecar.

    Its store takes a sixteenth of the host's memory, and would hide a failed hand-off, so only ``has_store`` keeps it.
    """
    [text], _ = _read_arguments("KVFERRY_TOKEN=TOKEN vllm serve MODEL --kv-transfer-config", directory)
    config = json.loads(text.replace("kv_both", role))
    sidecar = config["kv_connector_extra_config"]["sidecar"]
    if not has_store:
        del sidecar["store_bytes"]
    sidecar |= options
    return config


def read_nixl_recipe(directory, role):
    """Return the second one, with a small store. As the README asks, NIXL gets this deployment's settings."""
    _, [text] = _read_arguments("KVFERRY_TOKEN=TOKEN vllm serve MODEL --kv-transfer-config", directory)
    config = json.loads(text.replace('"auto"', '"16MiB"'))
    config["kv_connector_extra_config"]["connectors"][0] |= {"kv_buffer_device": "cpu", "kv_role": role}
    return config
