"""The ``kvferry`` command line. A failure prints one line to standard error and exits with a non-zero status.

Exit status: 0 success, 1 failure, 2 invalid usage or configuration, 130 interrupted, 141 standard output closed.
Each command imports its implementation after parsing its options, so ``--help`` is fast and needs no optional packages.

Read this file first: it lists the commands.
"""

from __future__ import annotations

import difflib
import gc
import io
import logging
import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TypeVar

from kvferry import __version__
from kvferry.common import tracing
from kvferry.common.interpreter import require_python_311
from kvferry.common.options import explain_sources, parse
from kvferry.common.printable import escape_unprintable
from kvferry.common.redact import redact
from kvferry.config import DaemonConfig, DemoConfig, DoctorConfig, DrainConfig, RouterConfig, UpCommandConfig, WorkerConfig
from kvferry.config.links import LinksConfig
from kvferry.config.mtls import CertsConfig, InitConfig, TokenConfig
from kvferry.config.status import StatusConfig
from kvferry.config.tools import WeightsConfig, WithdrawConfig
from kvferry.config.verify import VerifyConfig
from kvferry.errors import KvferryError
from kvferry.launch.status import EXIT_CUT_OFF, EXIT_INTERRUPTED, EXIT_USER, exit_status

C = TypeVar("C")


@dataclass(frozen=True, slots=True)
class Command:
    """A subcommand. ``run`` takes the arguments after its name; ``extras`` lists the pip extras that it needs."""

    summary: str
    run: Callable[[Sequence[str]], int]
    extras: str = ""
    config: type | None = None
    """The command's options, for the generated reference. None if it dispatches to further subcommands."""
    examples: str = ""
    main_flags: tuple[str, ...] = ()
    """The flags that most people need, with which ``--help`` and the reference lead."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return its exit status."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")  # The terminal's encoding may lack a character of a tenant's name.
    try:
        try:
            return _run(argv)
        finally:
            sys.stdout.flush()  # A closed pipe must fail here, where it is handled, not at interpreter exit.
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return EXIT_CUT_OFF


def _run(argv: Sequence[str] | None) -> int:
    arguments = list(sys.argv[1:] if argv is None else argv)
    if len(arguments) > 1 and arguments[0] == "help":
        arguments = [*arguments[1:], "--help"]
    if not arguments or arguments[0] in ("-h", "--help", "help"):
        print(_usage())
        return 0 if arguments else EXIT_USER
    if arguments[0] in ("-V", "--version", "version"):
        print(f"kvferry {__version__}")
        return 0
    command = _COMMANDS.get(arguments[0])
    if command is None:
        name = redact(arguments[0]).partition("=")[0]
        print(f"kvferry: unknown command {name!r}. {_suggest_command(name)}", file=sys.stderr)
        return EXIT_USER
    try:
        require_python_311(f"`kvferry {arguments[0]}`")
        return command.run(arguments[1:])
    except KvferryError as error:
        print(escape_unprintable(redact(explain_sources(f"kvferry: {error}"))), file=sys.stderr)
        return exit_status(error)
    except ModuleNotFoundError as missing:
        if not command.extras or (missing.name or "").startswith("kvferry"):
            raise
        extras = "redis" if missing.name == "redis" else command.extras  # Only a Redis directory needs it.
        hint = f"Install it: pip install 'kvferry[{extras}]'"
        print(f"kvferry: {arguments[0]} needs the package {missing.name}, which is not installed. {hint}", file=sys.stderr)
        return EXIT_USER
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED


def _suggest_command(name: str) -> str:
    from kvferry.cli.blocks import list_actions

    commands = {action: f"blocks {action}" for action in list_actions()}
    commands |= {command: command for command in _COMMANDS}
    close = difflib.get_close_matches(name.lower(), commands, n=1)
    return f"Did you mean `kvferry {commands[close[0]]}`?" if close else "See `kvferry --help`."


def _usage() -> str:
    width = max(map(len, _COMMANDS))
    lines = [f"  {name:<{width}}  {command.summary}" for name, command in _COMMANDS.items()]
    return "\n".join(
        [
            "usage: kvferry COMMAND [options]",
            "",
            "KV cache transfer for prefill/decode disaggregation.",
            "",
            "commands:",
            *lines,
            "",
            "Run `kvferry COMMAND --help` for a command's options. Each option can also be",
            "set in the environment, such as KVFERRY_POOL_BYTES for --pool-bytes, or in a",
            "TOML file passed with --config.",
        ]
    )


def _parse(config: type[C], name: str, arguments: Sequence[str]) -> C:
    command = _COMMANDS[name]
    return parse(config, arguments, prog=f"kvferry {name}", examples=command.examples, main_flags=command.main_flags)


def _up(arguments: Sequence[str]) -> int:
    config = _parse(UpCommandConfig, "up", arguments)
    from kvferry.cli.up import run

    return run(config)


def _demo(arguments: Sequence[str]) -> int:
    config = _parse(DemoConfig, "demo", arguments)
    from kvferry.cli.demo import run

    return run(config)


def _verify(arguments: Sequence[str]) -> int:
    config = _parse(VerifyConfig, "verify", arguments)
    from kvferry.cli.verify.command import run

    return run(config)


def _bench(arguments: Sequence[str]) -> int:
    from kvferry.cli.benches import run

    return run(arguments)


def _sim(arguments: Sequence[str]) -> int:
    from kvferry.cli.sim import run

    return run(arguments)


def _doctor(arguments: Sequence[str]) -> int:
    config = _parse(DoctorConfig, "doctor", arguments)
    config.set_up_tool("doctor")
    from kvferry.cli.doctor import run

    return run(config)


def _drain(arguments: Sequence[str]) -> int:
    config = _parse(DrainConfig, "drain", arguments)
    config.set_up_tool("drain")
    from kvferry.cli.drain import run

    return run(config)


def _weights(arguments: Sequence[str]) -> int:
    config = _parse(WeightsConfig, "weights", arguments)
    config.set_up_tool("weights")
    from kvferry.cli.weights import run

    return run(config)


def _withdraw(arguments: Sequence[str]) -> int:
    config = _parse(WithdrawConfig, "withdraw", arguments)
    config.set_up_tool("withdraw")
    from kvferry.cli.withdraw import run

    return run(config)


def _status(arguments: Sequence[str]) -> int:
    config = _parse(StatusConfig, "status", arguments)
    config.set_up_tool("status")
    from kvferry.cli.fleet_status.command import run

    return run(config)


def _links(arguments: Sequence[str]) -> int:
    config = _parse(LinksConfig, "links", arguments)
    config.set_up_tool("links")
    from kvferry.cli.links import run

    return run(config)


def _token(arguments: Sequence[str]) -> int:
    config = _parse(TokenConfig, "token", arguments)
    config.set_up_tool("token")
    from kvferry.cli.token import run

    return run(config)


def _init(arguments: Sequence[str]) -> int:
    config = _parse(InitConfig, "init", arguments)
    config.set_up_tool("init")
    from kvferry.cli.init import run

    return run(config)


def _certs(arguments: Sequence[str]) -> int:
    config = _parse(CertsConfig, "certs", arguments)
    config.set_up_tool("certs")
    from kvferry.cli.certs import run

    return run(config)


def _blocks(arguments: Sequence[str]) -> int:
    from kvferry.cli.blocks import run

    return run(arguments)


def _router(arguments: Sequence[str]) -> int:
    config = _parse(RouterConfig, "router", arguments)
    from kvferry.router.main import run

    return run(config)


def _daemon(arguments: Sequence[str]) -> int:
    config = _parse(DaemonConfig, "daemon", arguments)
    from kvferry.kvstore.daemon import run

    return run(config)


def _worker(arguments: Sequence[str]) -> int:
    config = _parse(WorkerConfig, "worker", arguments)
    # Importing torch creates many permanent objects, and collecting garbage meanwhile costs about a second of CPU time.
    gc.disable()
    try:
        from kvferry.workers.reference.main import run
    finally:
        gc.freeze()
        gc.enable()

    status = run(config)
    # All resources are closed. Skip interpreter teardown, which takes about a second with torch loaded.
    tracing.flush()
    logging.shutdown()
    sys.stdout.flush()
    os._exit(status)


_UP_EXAMPLES = """examples:
  kvferry up
  kvferry up --prefill 2 --decode 1 --port 9000
  kvferry up --model ~/models/my-llama --path tcp --pool-bytes 4GiB
  kvferry up --engine vllm --model ~/models/my-llama --instances 4 --store-bytes auto
  kvferry up --engine sglang --model ~/models/my-llama --instances 2 --store-bytes auto"""
_DEMO_EXAMPLES = """examples:
  kvferry demo --path tcp
  kvferry demo --engine vllm"""
_DOCTOR_EXAMPLES = """examples:
  kvferry doctor
  kvferry doctor --pool-bytes 64GiB --directory redis://redis:6379 --json
  kvferry doctor --listen 0.0.0.0:7900  # on the first host
  kvferry doctor --peer 10.0.0.7:7900   # on the second host
  kvferry doctor --gpu --listen 10.0.0.7:7900  # and --gpu --peer on the second host, to test GPU to GPU"""
_DRAIN_EXAMPLES = """examples:
  kvferry drain decode-0
  kvferry drain prefill-0 prefill-1 --timeout 5m --router http://router:8000
  kvferry drain 10.0.0.7:7100"""
_WEIGHTS_EXAMPLES = """examples:
  kvferry weights run-7/step-200 --checkpoint /models/step-200
  kvferry weights run-7/step-200 --checkpoint /models/step-200 --rolling
  kvferry weights --like decode-0
  kvferry weights"""
_WITHDRAW_EXAMPLES = """examples:
  kvferry withdraw prefill-0
  kvferry withdraw --undo prefill-0
  kvferry withdraw --kv-only Qwen/Qwen3-8B"""
_STATUS_EXAMPLES = """examples:
  kvferry status
  kvferry status --router http://router:8000 --admin-key-file viewer.key --json"""
_LINKS_EXAMPLES = """examples:
  kvferry links --router http://router:8000
  kvferry links --node decode-3 --probe --json
  kvferry links --daemon 10.0.0.7:7100,10.0.0.8:7100"""
_VERIFY_EXAMPLES = """examples:
  kvferry verify --router http://router:8000 --admin-key-file admin.key
  kvferry verify --report report.html --skip object"""
_JOIN_EXAMPLES = """examples:
  kvferry token
  kvferry token --rotate"""
_INIT_EXAMPLES = """examples:
  kvferry init fleet --router 10.0.0.1
  kvferry init fleet --router llm.example.com --directory 'rediss://redis:6379?password_file=/run/secrets/redis'"""
_CERTS_EXAMPLES = """examples:
  kvferry certs ./certs
  kvferry certs ./certs --hosts router.example.com,redis --days 30"""
_ROUTER_EXAMPLES = """examples:
  kvferry router --host 0.0.0.0 --directory-listen 0.0.0.0:7000
  kvferry router --directory 'redis://redis:6379?password_file=/run/secrets/redis'
  kvferry router --prefill http://127.0.0.1:8100 --decode http://127.0.0.1:8200"""
_DAEMON_EXAMPLES = """examples:
  kvferry daemon --role prefill --directory router:7000 --listen 10.0.0.7:7100 --data-listen 10.0.0.7:7200
  kvferry daemon --node decode-0 --socket-dir /run/kvferry/decode-0 --directory router:7000 \\
      --listen 0.0.0.0:7100 --advertise decode-0:7100 --data-listen 0.0.0.0:7200 --data-advertise decode-0:7200"""
_WORKER_EXAMPLES = """example:
  kvferry worker --role decode --socket-dir /run/kvferry/decode-0 --listen 0.0.0.0:7300 --advertise decode-0:7300"""

_COMMANDS = {
    "up": Command(
        "Run a complete cluster on this host.",
        _up,
        "router,worker",
        config=UpCommandConfig,
        examples=_UP_EXAMPLES,
        main_flags=(
            "--engine",
            "--model",
            "--instances",
            "--prefill",
            "--decode",
            "--port",
            "--pool-bytes",
            "--store-bytes",
            "--vllm-args",
            "--sglang-args",
        ),
    ),
    "demo": Command(
        "Run two disaggregated requests and verify their tokens.",
        _demo,
        "router,worker",
        config=DemoConfig,
        examples=_DEMO_EXAMPLES,
        main_flags=("--engine", "--model", "--path"),
    ),
    "status": Command(
        "Show how a fleet is doing, and what needs attention.",
        _status,
        config=StatusConfig,
        examples=_STATUS_EXAMPLES,
        main_flags=("--router", "--admin-key-file", "--json"),
    ),
    "doctor": Command(
        "Check this host's memory, network, RDMA devices and packages.",
        _doctor,
        config=DoctorConfig,
        examples=_DOCTOR_EXAMPLES,
        main_flags=("--gpu", "--require", "--pool-bytes", "--listen", "--peer", "--json"),
    ),
    "blocks": Command("Inspect and manage cached KV blocks, and explain cache misses.", _blocks),
    "verify": Command(
        "Check that a running fleet serves the right KV on every route.",
        _verify,
        "router",
        config=VerifyConfig,
        examples=_VERIFY_EXAMPLES,
        main_flags=("--router", "--admin-key-file", "--report", "--skip"),
    ),
    "links": Command(
        "Show bandwidth, latency and incidents of the links between sidecars.",
        _links,
        config=LinksConfig,
        examples=_LINKS_EXAMPLES,
        main_flags=("--router", "--node", "--probe", "--json"),
    ),
    "bench": Command("Benchmark transfers, serving, storage and eviction.", _bench),
    "sim": Command("Plan capacity and compare placement policies by simulation.", _sim, "sim"),
    "drain": Command(
        "Take nodes out of service gracefully.",
        _drain,
        config=DrainConfig,
        examples=_DRAIN_EXAMPLES,
        main_flags=("--router", "--timeout", "--admin-key-file"),
    ),
    "weights": Command(
        "Update the weights of a model's instances.",
        _weights,
        config=WeightsConfig,
        examples=_WEIGHTS_EXAMPLES,
        main_flags=("--checkpoint", "--handle", "--rolling", "--router", "--admin-key-file"),
    ),
    "withdraw": Command(
        "Stop using a faulty instance and the KV that it may have supplied.",
        _withdraw,
        config=WithdrawConfig,
        examples=_WITHDRAW_EXAMPLES,
        main_flags=("--router", "--undo", "--kv-only", "--admin-key-file"),
    ),
    "token": Command(
        "Print or replace the token with which engines join.",
        _token,
        config=TokenConfig,
        examples=_JOIN_EXAMPLES,
        main_flags=("--rotate", "--retire"),
    ),
    "init": Command(
        "Write the certificates, keys and settings of a deployment.",
        _init,
        config=InitConfig,
        examples=_INIT_EXAMPLES,
        main_flags=("--router", "--directory"),
    ),
    "certs": Command(
        "Create or renew development certificates for mTLS.",
        _certs,
        config=CertsConfig,
        examples=_CERTS_EXAMPLES,
        main_flags=("--hosts", "--days"),
    ),
    "router": Command(
        "Serve the OpenAI-compatible API and schedule requests.",
        _router,
        "router",
        config=RouterConfig,
        examples=_ROUTER_EXAMPLES,
        main_flags=("--host", "--port", "--directory-listen", "--directory", "--prefill", "--decode", "--api-keys-file"),
    ),
    "daemon": Command(
        "Run the sidecar that stores and transfers an engine's KV blocks.",
        _daemon,
        config=DaemonConfig,
        examples=_DAEMON_EXAMPLES,
        main_flags=(
            "--role",
            "--directory",
            "--listen",
            "--data-listen",
            "--socket-dir",
            "--engine-url",
            "--store-bytes",
            "--disk-dir",
        ),
    ),
    "worker": Command(
        "Run the reference PyTorch engine.",
        _worker,
        "worker",
        config=WorkerConfig,
        examples=_WORKER_EXAMPLES,
        main_flags=("--role", "--socket-dir", "--model", "--listen"),
    ),
}

if __name__ == "__main__":
    sys.exit(main())
