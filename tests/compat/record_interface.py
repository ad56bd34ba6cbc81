"""Records the interface of a release in ``released/``. Run it from a checkout of that release:

cd RELEASE && PYTHONPATH=THIS_CHECKOUT python -m tests.compat.record_interface
"""

import dataclasses
import enum
import importlib
import typing
from unittest import mock

from tests.compat import probe, python_api, routes, snapshots

# Sample values for options whose type does not suggest one.
SAMPLES = {
    "against": ["embedded", "redis"],
    "bandwidth": ["acme=3,batch=0.5"],
    "directory": ["redis://redis.example:6379/1"],
    "dtype": ["float64", "float32", "float16", "bfloat16"],
    "log_level": ["debug", "info", "warning", "error"],
    "object_url": ["s3://bucket/prefix"],
    "path": ["auto", "shm", "require=rdma", "prefer=tcp", "allow=tcp,shm"],
    "quota": ["acme=2GiB,batch=10%"],
    "router": ["http://router.example:9000"],
    "host": ["127.0.0.2"],
    "data_from": ["127.0.0.2,127.0.0.3"],
    "plot": ["chart.png"],
    "vary": ["0.5"],
    "sizes": ["8KiB,2MiB"],
    "devices": ["rxe0,rxe1"],
}


def list_exports():
    for top in ("kvferry", "kvstore", "proto", "router", "transfer", "workers"):
        for path in (routes.ROOT / top).rglob("*.py"):
            if "\n__all__" in path.read_text():
                dotted = ".".join(path.relative_to(routes.ROOT).with_suffix("").parts).removeprefix("kvferry.")
                module = f"kvferry.{dotted}".removesuffix(".__init__")
                yield from (f"{module}:{name}" for name in importlib.import_module(module).__all__)


def choose_samples(field, hint):
    kind = next(iter(typing.get_args(hint)), hint)
    if isinstance(kind, enum.EnumType):
        return [member.value for member in kind]
    if field.name in SAMPLES:
        return SAMPLES[field.name]
    if field.name.endswith(("bytes", "total")):
        return ["3GiB", "500MB", "640k"]
    if field.name.endswith(("listen", "advertise", "peer", "daemon")):
        return ["127.0.0.2:7000"]
    if field.metadata["variable"].endswith("URLS"):
        return ["http://a.example:8100/v1,https://b.example"]
    return {bool: ["true", "false"], int: ["8"], float: ["7.5"]}.get(kind, ["sample"])


def describe_options(command):
    from kvferry import options

    with mock.patch.object(options.parse, "__wrapped__", lambda cls, *_, **__: cls):
        config = probe.parse_command(command.split())
    hints, fields = typing.get_type_hints(config), dataclasses.fields(config)
    samples = {field.name: choose_samples(field, hints[field.name]) for field in fields}
    flags = {field.name: "" if field.metadata["operand"] else "--" + field.name.replace("_", "-") for field in fields}
    for field in fields:
        name = f"{command}:{field.name}"
        option = {"flag": flags[field.name], "env": "KVFERRY_" + (field.metadata["variable"] or field.name.upper())}
        required = [other.name for other in fields if other.default is dataclasses.MISSING and other is not field]
        required += {"router:prefill": ["decode"], "router:decode": ["prefill"]}.get(name, [])
        if required:
            option["with"] = [f"{flags[other]}={samples[other][0]}".removeprefix("=") for other in required]
        values = {text: probe.read_option(name, option, text)[0] for text in samples[field.name]}
        option["values"] = {text: value for text, value in values.items() if not str(value).startswith("exit status")}
        assert any(value != probe.to_plain(field.default) for value in option["values"].values()), (name, values)
        yield name, option


def main():
    snapshots.save("routes", routes.describe_routes("reference") | routes.describe_routes("vllm"))
    probe.prepare()
    from kvferry.cli import _COMMANDS, benches, blocks

    commands = [*_COMMANDS, *(f"bench {name}" for name in benches._BENCHES), *(f"blocks {name}" for name in blocks._ACTIONS)]
    snapshots.save("options", dict(entry for command in commands for entry in describe_options(command)))
    snapshots.save("python", {name: python_api.describe_name(name) for name in list_exports()})
    snapshots.save("rpcs", probe.describe_rpcs())
    snapshots.save("metrics", probe.describe_metrics())
    snapshots.save("connector", probe.describe_connector())


if __name__ == "__main__":
    main()
