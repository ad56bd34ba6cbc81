"""Observes the interface of the importable kvferry, for both recording a release and checking the current tree.

It patches imports and option parsing, so it needs its own process. ``python -m tests.compat.probe`` prints JSON.
"""

import contextlib
import dataclasses
import enum
import functools
import gc
import importlib
import io
import json
import os
import sys
import tomllib
import typing
from pathlib import Path
from unittest import mock

from tests.compat import python_api, snapshots, stubs


class Parsed(BaseException):
    """Stops a command as soon as it has parsed its options."""


def prepare():
    """Stub the engine packages and make every command stop before it does any work."""
    for name in [name for name in os.environ if name.startswith("KVFERRY_")]:
        del os.environ[name]
    stubs.install()
    from kvferry.common import options
    from tests.compat import stored_keys

    stored_keys.fake_sglang()

    def stop_after_parsing(*args, **kwargs):
        raise Parsed(stop_after_parsing.__wrapped__(*args, **kwargs))

    def forbid_side_effects(event, _):
        if event in ("socket.connect", "socket.getaddrinfo", "subprocess.Popen"):
            raise SystemExit(f"{event}: the command started without calling kvferry.common.options.parse")

    typing.get_type_hints = functools.cache(typing.get_type_hints)  # It takes most of the time of each parse.
    stop_after_parsing.__wrapped__ = options.parse
    options.parse = stop_after_parsing
    sys.addaudithook(forbid_side_effects)


@functools.cache
def parse_command(argv, environ=()):
    """Return the configuration that a command line produces, or the output if it is rejected."""
    from kvferry.cli import main

    output = io.StringIO()
    os.environ.update(environ)  # mock.patch.dict would rewrite the whole environment, thousands of times.
    with contextlib.redirect_stderr(output), contextlib.redirect_stdout(output):
        try:
            status = main(argv)
        except Parsed as parsed:
            return parsed.args[0]
        except SystemExit as stop:
            status = stop.code
        finally:
            for name, _ in environ:
                del os.environ[name]
    return f"exit status {status}: {output.getvalue()[-300:]}"


def read_option(name, option, text):
    """Return the parsed values of ``command:field[:alias]`` when ``text`` is given as a flag and in the environment."""
    command, field = name.split(":")[:2]
    argv = (*command.split(), *option.get("with", ()))
    words = [option["flag"], text] if option["flag"] else [text]
    configs = [parse_command((*argv, *words)), parse_command(argv, ((option["env"], text),))]
    if text == "true":
        configs.append(parse_command((*argv, option["flag"])))
    return [config if isinstance(config, str) else to_plain(getattr(config, field, "no such field")) for config in configs]


def to_plain(value):
    """Convert a value to JSON types."""
    if dataclasses.is_dataclass(value):
        return {field.name: to_plain(getattr(value, field.name)) for field in dataclasses.fields(value)}
    if isinstance(value, tuple | list):
        return [to_plain(each) for each in value]
    return value.value if isinstance(value, enum.Enum) else str(value) if isinstance(value, Path) else value


def describe_rpcs():
    """Describe every field, enum value and method of the admin API."""
    from google.protobuf.descriptor_pb2 import FileDescriptorProto

    from kvferry.proto import admin_pb2

    found = {}
    file = FileDescriptorProto.FromString(admin_pb2.DESCRIPTOR.serialized_pb)
    for message in file.message_type:
        found[f"{file.package}.{message.name}"] = {
            each.name: f"{'repeated ' * (each.label == each.LABEL_REPEATED)}{'optional ' * each.proto3_optional}"
            f"{each.type_name or each.Type.Name(each.type)} = {each.number}"
            for each in message.field
        }
    for choices in file.enum_type:
        found[f"{file.package}.{choices.name}"] = {each.name: each.number for each in choices.value}
    for service in file.service:
        found[f"{file.package}.{service.name}"] = {
            each.name: [each.client_streaming, each.input_type, each.server_streaming, each.output_type]
            for each in service.method
        }
    return found


def describe_metrics():
    """Map each metric that the router, the sidecar or the vLLM connector registers to its type and labels."""
    from prometheus_client import Counter, Gauge, Histogram

    from kvferry.common.metrics import SIDECAR_PREFIX, SIDECAR_TABLE, Metrics
    from kvferry.workers.vllm.roles import stats

    with mock.patch("prometheus_client.CollectorRegistry.register") as register:
        Metrics()
        Metrics(SIDECAR_TABLE, SIDECAR_PREFIX)
        types = {"_counter_cls": Counter, "_gauge_cls": Gauge, "_histogram_cls": Histogram}
        type("Metrics", (stats.Metrics,), types)(None, {}, ["engine"], {0: ["0"]})
    metrics = [call.args[0] for call in register.call_args_list]
    return {each._name: {"type": each._type, "labels": dict.fromkeys(each._labelnames, True)} for each in metrics}


def describe_connector():
    """Show how the connector reads every setting, and how it reads and writes every key of ``kv_transfer_params``."""
    from kvferry.workers.vllm.messages.params import Source, build_response_params, get_transfer_id, source_of
    from kvferry.workers.vllm.settings import settings_of

    settings = {"socket_dir": "/run/p-{rank}", "store_dir": "/run/s-{rank}"}
    settings |= {"attach_seconds": 3, "load_seconds": 4.5, "keep_seconds": 5}
    params = {"do_remote_prefill": True, "remote_engine_id": "e", "remote_request_id": "r", "remote_tokens": 32}
    params |= {"remote_host": "p", "remote_port": 1, "remote_other_ranks": ["p:2"]}
    parsed = settings_of(settings, 2).of_rank(1)
    newer = {"socket_dir": "/run/{dp_rank}-{rank}", "weight_version": 7, "mtls_dir": "/tls"}
    newer |= {"staging_bytes": "3GiB", "gpudirect": True}
    stages = Source("e", ("p:1", "p:2"), "r", pp_size=2, dp_rank=3)
    managed = {"reshard": True, "device_path": "nixl", "sidecar": {"store_bytes": "1GiB", "socket_dir": "/run/own"}}
    sharding = {"tp_size": 2, "pp_size": 1, "pcp_size": 1, "dcp_size": 2, "stages": [0, 0]}
    packed = source_of(params | {"remote_sharding": sharding})
    return {
        "settings with a managed sidecar": to_plain(settings_of(managed)),
        "packed decode request": to_plain(packed),
        "resumed response": build_response_params(source_of(params | {"remote_outputs": 5}), [4]),
        "packed response": build_response_params(packed, [4]),
        "settings of data-parallel rank 2": to_plain(settings_of(newer, 2).of_rank(1, 2)),
        "pipeline response": build_response_params(stages, [4]),
        "pipeline decode request": to_plain(source_of(build_response_params(stages, [4]))),
        "settings of rank 1": {name: to_plain(getattr(parsed, name)) for name in settings},
        "prefill request": [get_transfer_id({"do_remote_decode": True, **more}, "r") for more in ({}, {"transfer_id": "t"})],
        "prefill response": build_response_params(Source("e", ("p:1", "p:2"), "r"), [4, 5]),
        "decode request": to_plain(source_of(params)),
        "concurrent decode request": to_plain(source_of(params | {"transfer_id": "t", "may_share": True})),
    }


def describe_engine_protocol():
    """Describe the constants and messages that routers and the engines' API servers exchange, besides a trail's records."""
    import msgspec

    from kvferry.common.protocol import trails
    from kvferry.router.backends.proxy.resume.trail import Trail

    constants = {name: getattr(trails, name) for name in vars(trails) if name.isupper() and name != "PATHS"}
    offer = trails.Offer("name", ["d:1", "d:2"], 7, is_suspended=True)
    action, trail_id, sent_offer = Trail("id").get_headers(trails.Action.RESUME, offer)[trails.ACTION_HEADER].split(" ", 2)
    return {
        "constants": {name: repr(value) for name, value in constants.items()},
        "paths": dict.fromkeys(trails.PATHS, True),
        "header with an offer": [action, trail_id, json.loads(sent_offer)],
        "withheld events": msgspec.to_builtins(trails.Withheld(500, "message", "events")),
    }


def describe_engine_messages():
    """Describe the routes, headers and message fields of the cache feed, the feature report, audits and trails."""
    import msgspec

    found = {}
    for name in ("audits", "cache_runs", "copies", "features", "trails", "weight_status"):
        module = importlib.import_module(f"kvferry.common.protocol.{name}")
        for key, value in vars(module).items():
            if key.startswith("_"):
                continue
            if isinstance(value, str):
                found[f"{name}.{key}"] = value
            elif isinstance(value, type) and issubclass(value, msgspec.Struct) and value.__module__ == module.__name__:
                is_array = value.__struct_config__.array_like
                fields = enumerate(value.__struct_encode_fields__)
                found[f"{name}.{key}"] = {field: index if is_array else True for index, field in fields}
    return found


def describe_deployment():
    """Describe the entry points, the pip extras, the variables that have no flag, and the Helm chart's values."""
    import kvferry
    from kvferry.common.options import PROCESS_VARIABLES

    root = Path(kvferry.__file__).parents[1]
    project = tomllib.loads((root / "pyproject.toml").read_text())["project"]
    return {
        "entry points": project["entry-points"] | {"console_scripts": project["scripts"]},
        "extras": dict.fromkeys(project["optional-dependencies"], True),
        "variables": dict.fromkeys(PROCESS_VARIABLES, True),
        "chart values": dict(list_chart_values(json.loads((root / "docker/chart/values.schema.json").read_text()))),
    }


def list_chart_values(schema, path=""):
    """Yield the path of each property and enum value that a JSON schema allows."""
    for key, child in schema.items():
        if key == "enum":
            yield from ((f"{path}={value}", True) for value in child)
        elif isinstance(child, dict):
            name = path if key == "properties" else f"{path}.{key}".lstrip(".")
            yield name, True
            yield from list_chart_values(child, name)


def describe_stored_keys():
    from tests.compat import stored_keys

    return stored_keys.describe()


SECTIONS = {
    "rpcs": describe_rpcs,
    "metrics": describe_metrics,
    "connector": describe_connector,
    "engine_protocol": describe_engine_protocol,
    "engine_messages": describe_engine_messages,
    "deployment": describe_deployment,
    "stored_keys": describe_stored_keys,
}


def reuse_parsers(build_parser):
    """Wrap ``build_parser`` so that it builds each command's parser once."""
    parsers = {}

    def get_parser(groups, *texts):
        if texts not in parsers:
            parsers[texts] = build_parser(groups, *texts)
            parsers[texts].general.conflict_handler = "resolve"  # Each parse adds --help again.
        return parsers[texts]

    return get_parser


def main():
    from kvferry.common import options

    gc.set_threshold(200_000)
    prepare()
    # Each parse would otherwise repeat this work, which does not depend on the command line.
    options._resolve = functools.cache(options._resolve)
    options._build_parser = reuse_parsers(options._build_parser)
    options._build_short_help = lambda *_: None
    observed = {
        "python": {name: python_api.describe_name(name) for name in snapshots.load("python", snapshots.LATEST)},
        "options": {
            name: {text: read_option(name, option, text) for text in option["values"]}
            for name, option in snapshots.load("options", snapshots.LATEST).items()
        },
    }
    print(json.dumps(observed | {name: describe() for name, describe in SECTIONS.items()}))


if __name__ == "__main__":
    main()
