"""Observes the interface of the importable kvferry, for both recording a release and checking the current tree.

It patches imports and option parsing, so it needs its own process. ``python -m tests.compat.probe`` prints JSON.
"""

import contextlib
import dataclasses
import enum
import importlib
import io
import json
import os
import sys
from pathlib import Path
from unittest import mock

from tests.compat import python_api, snapshots, stubs


class Parsed(BaseException):
    """Stops a command as soon as it has parsed its options."""


def prepare():
    """Stub the engine packages and make every command stop before it does any work."""
    for name in [name for name in os.environ if name.startswith("KVFERRY_")]:
        del os.environ[name]
    os.environ["KVFERRY_NATIVE"] = "off"
    stubs.install()
    from kvferry import options

    def stop_after_parsing(*args, **kwargs):
        raise Parsed(stop_after_parsing.__wrapped__(*args, **kwargs))

    def forbid_side_effects(event, _):
        if event in ("socket.connect", "socket.getaddrinfo", "subprocess.Popen"):
            raise SystemExit(f"{event}: the command started without calling kvferry.options.parse")

    stop_after_parsing.__wrapped__ = options.parse
    options.parse = stop_after_parsing
    sys.addaudithook(forbid_side_effects)


def parse_command(argv, environ=()):
    """Return the configuration that a command line produces, or the output if it is rejected."""
    from kvferry.cli import main

    output = io.StringIO()
    with mock.patch.dict(os.environ, environ), contextlib.redirect_stderr(output), contextlib.redirect_stdout(output):
        try:
            status = main(argv)
        except Parsed as parsed:
            return parsed.args[0]
        except SystemExit as stop:
            status = stop.code
    return f"exit status {status}: {output.getvalue()[-300:]}"


def read_option(name, option, text):
    """Return the parsed values of ``command:field`` when ``text`` is given on the command line and in the environment."""
    command, _, field = name.partition(":")
    argv = [*command.split(), *option.get("with", ())]
    words = [option["flag"], text] if option["flag"] else [text]
    configs = [parse_command([*argv, *words]), parse_command(argv, {option["env"]: text})]
    if text == "true":
        configs.append(parse_command([*argv, option["flag"]]))
    return [config if isinstance(config, str) else to_plain(getattr(config, field, "no such field")) for config in configs]


def to_plain(value):
    """Convert a value to JSON types."""
    if dataclasses.is_dataclass(value):
        return {field.name: to_plain(getattr(value, field.name)) for field in dataclasses.fields(value)}
    if isinstance(value, tuple | list):
        return [to_plain(each) for each in value]
    return value.value if isinstance(value, enum.Enum) else str(value) if isinstance(value, Path) else value


def describe_rpcs():
    """Describe every protobuf field, enum value and method, and the methods that the codec implements."""
    from google.protobuf.descriptor_pb2 import FileDescriptorProto

    import kvferry
    from kvferry.proto.codec import api, rpc

    found = {"codec": {each.path: True for each in vars(api).values() if isinstance(each, rpc.Rpc)}}
    for path in sorted(Path(kvferry.__file__).parent.glob("proto/*_pb2.py")):
        file = FileDescriptorProto.FromString(importlib.import_module(f"kvferry.proto.{path.stem}").DESCRIPTOR.serialized_pb)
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
    """Map each metric that the router or the vLLM connector registers to its type and labels."""
    from prometheus_client import Counter, Gauge, Histogram

    from kvferry.metrics import Metrics
    from kvferry.workers.vllm import stats

    with mock.patch("prometheus_client.CollectorRegistry.register") as register:
        Metrics()
        types = {"_counter_cls": Counter, "_gauge_cls": Gauge, "_histogram_cls": Histogram}
        type("Metrics", (stats.Metrics,), types)(None, {}, ["engine"], {0: ["0"]})
    metrics = [call.args[0] for call in register.call_args_list]
    return {each._name: {"type": each._type, "labels": dict.fromkeys(each._labelnames, True)} for each in metrics}


def describe_connector():
    """Show how the connector reads every setting, and how it reads and writes every key of ``kv_transfer_params``."""
    from kvferry.workers.vllm.params import Source, name_for_others, source_of, told_by
    from kvferry.workers.vllm.settings import settings_of

    settings = {"socket_dir": "/run/p-{rank}", "store_dir": "/run/s-{rank}", "listen": "127.0.0.1:7400", "most_ranks": 4}
    settings |= {"attach_seconds": 3, "load_seconds": 4.5, "keep_seconds": 5}
    params = {"do_remote_prefill": True, "remote_engine_id": "e", "remote_request_id": "r", "remote_tokens": 32}
    params |= {"remote_host": "p", "remote_port": 1, "remote_other_ranks": ["p:2"]}
    parsed = settings_of(settings, 2).of_rank(1)
    return {
        "settings of rank 1": {name: to_plain(getattr(parsed, name)) for name in settings},
        "prefill request": [name_for_others({"do_remote_decode": True, **more}, "r") for more in ({}, {"transfer_id": "t"})],
        "prefill response": told_by(Source("e", ("p:1", "p:2"), "r", tokens=32, may_share=True), [4, 5]),
        "decode request": to_plain(source_of(params)),
        "concurrent decode request": to_plain(source_of(params | {"transfer_id": "t", "may_share": True})),
    }


def main():
    from kvferry.aliases import MOVED_NAMES

    prepare()
    targets = [*snapshots.load_dissolved().values(), *(new for names in MOVED_NAMES.values() for new in names.values())]
    observed = {
        "targets": {name: python_api.describe_name(name) for name in targets},
        "python": {name: python_api.describe_name(name) for name in snapshots.load("python")},
        "options": {
            name: {text: read_option(name, option, text) for text in option["values"]}
            for name, option in snapshots.load("options").items()
        },
        "rpcs": describe_rpcs(),
        "metrics": describe_metrics(),
        "connector": describe_connector(),
    }
    print(json.dumps(observed))


if __name__ == "__main__":
    main()
