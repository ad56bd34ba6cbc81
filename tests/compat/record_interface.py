"""Records the interface of the latest release. snapshots.py shows how to run it on that release."""

import importlib
import re

from tests.compat import probe, python_api, routes, snapshots

# Sample values for options whose type does not suggest one.
SAMPLES = {
    "active_parameters": ["3B"],
    "against": ["embedded", "redis", "mooncake", "mooncake_tcp", "kvferry"],
    "allowed_origins": ["https://app.example"],
    "apis": ["messages,responses"],
    "decode_cache": ["warm", "cold"],
    "eviction": ["s3fifo", "lru", "ttl", "gdsf", "adaptive"],
    "path_timeout": ["3m"],
    "ready_fd": ["7"],
    "bandwidth": ["acme=3,batch=0.5"],
    "directory": ["redis://redis.example:6379/1"],
    "dtype": ["float64", "float32", "float16", "bfloat16"],
    "evictions": ["lru,s3fifo"],
    "skip": ["speed,disk"],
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
    "parameters": ["500B"],
    "rdma_gpu_devices": ["0000:1b:00.0=mlx5_0"],
    "rdma_max_windows": ["512"],
    "rdma_mtu": ["1024"],
    "rdma_queue_depth": ["8192"],
}
# Options that take other values than their namesakes in other commands.
SAMPLES_BY_COMMAND = {("bench scale", "blocks"): ["64Ki"], ("init", "router"): ["router.example:9000"]}
SAMPLES_BY_METAVAR = {
    "DURATION": ["2m"],
    "FRACTION": ["0.25"],
    "ID": ["8"],
    "MS": ["7.5"],
    "NAME=FRACTION": ["prefill-0=25%"],
    "NAME=WEIGHT": ["acme=3"],
    "POLICY": ["prefer=tcp"],
    "RATE": ["100Gbit"],
    "RATIO": ["3"],
    "HOST:PORT": ["127.0.0.2:7000"],
    "HOST[:PORT]": ["127.0.0.2:7000"],
    "N": ["3", "8"],
    "NUMBER": ["0.75"],
    "PORT": ["7000"],
    "SIZE": ["3GiB"],
    "URL": ["http://a.example:8100/v1"],
}
DOCUMENTED_BENCHMARKS = ["collective", "directory", "handoff", "reuse", "router", "scale", "sglang", "transfer", "turns", "vllm"]
# Options that are valid only together with others.
NEEDS = {"prefill": ["decode"], "decode": ["prefill"]}


def list_exports():
    """Yield the names of the supported modules, which the table in docs/reference/compatibility.md lists."""
    page = (routes.ROOT / "docs/reference/compatibility.md").read_text()
    table = "\n".join(line for line in page.partition("## Supported Python API")[2].splitlines() if line.startswith("|"))
    for prefix, choices in re.findall(r"`(kvferry[\w.]*)(?:\{([\w,]+)\})?`", table):
        for name in (prefix + choice for choice in choices.split(",")):
            module, _, attribute = name.rpartition(".")
            if attribute[0].isupper() or name == "kvferry.cli.main":
                yield f"{module}:{attribute}"
            else:
                yield from (f"{name}:{each}" for each in importlib.import_module(name).__all__)


def choose_samples(command, option):
    if (command, option.name) in SAMPLES_BY_COMMAND:
        return SAMPLES_BY_COMMAND[command, option.name]
    if option.name in SAMPLES and not option.is_switch:
        return SAMPLES[option.name]
    if option.metavar.startswith("{"):
        return option.metavar.strip("{}").split(",")
    return ["true", "false"] if option.is_switch else SAMPLES_BY_METAVAR.get(option.metavar, ["sample"])


def describe_options(command, config):
    """Yield an entry for each flag of a command, with the values that sample texts parse to."""
    from kvferry.common.options import grouped_options

    options = {option.name: option for group in grouped_options(config).values() for option in group}
    for option in options.values():
        others = [name for name, other in options.items() if other.required] + NEEDS.get(option.name, [])
        others = [options[name] for name in others if name in options and name != option.name]
        context = [f"{''.join(other.flags[-1:])}={choose_samples(command, other)[0]}".removeprefix("=") for other in others]
        # The field's own flag and variable come last, after the aliases.
        for index, flag in enumerate(reversed(option.flags or [""])):
            name = f"{command}:{option.name}" + (f":{flag}" if index else "")
            entry = {"flag": flag, "env": option.variables[-1 - index % len(option.variables)]}
            entry |= {"with": context} if context else {}
            values = {text: probe.read_option(name, entry, text)[0] for text in choose_samples(command, option)}
            entry["values"] = {text: value for text, value in values.items() if not str(value).startswith("exit status")}
            assert any(value != probe.to_plain(option.default) for value in entry["values"].values()), (name, values)
            yield name, entry


def list_commands():
    from kvferry.cli import _COMMANDS, benches, blocks, sim

    yield from ((name, command.config) for name, command in _COMMANDS.items() if command.config)
    yield "blocks", blocks.StatesConfig
    shown = {name: benches._BENCHES[name] for name in DOCUMENTED_BENCHMARKS}
    for group, actions in {"bench": shown, "blocks": blocks._ACTIONS, "sim": sim.ACTIONS}.items():
        yield from ((f"{group} {name}", action.config) for name, action in actions.items())


def main():
    snapshots.save("routes", {name: route for mode in routes.ROUTES for name, route in routes.describe_routes(mode).items()})
    probe.prepare()
    snapshots.save("options", dict(entry for command in list_commands() for entry in describe_options(*command)))
    snapshots.save("python", {name: python_api.describe_name(name) for name in list_exports()})
    for name, describe in probe.SECTIONS.items():
        snapshots.save(name, describe())


if __name__ == "__main__":
    main()
