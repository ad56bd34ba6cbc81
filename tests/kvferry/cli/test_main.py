"""Help output, usage errors and exit statuses of the command line."""

from __future__ import annotations

import os
import re
import runpy
import subprocess
import sys
from importlib.util import find_spec

import pytest

from kvferry import __version__
from kvferry.cli import main
from kvferry.cli.benches import _BENCHES
from kvferry.cli.blocks.options import EraseConfig, FindConfig
from kvferry.cli.sim import ACTIONS
from kvferry.common.options import parse
from kvferry.errors import ConfigError, InternalError, MemoryUnavailableError
from kvferry.launch.status import exit_status


@pytest.mark.parametrize(("arguments", "status"), [(["--help"], 0), (["help"], 0), ([], 2)])
def test_help_lists_every_command(arguments, status, capsys):
    assert main(arguments) == status
    listed = re.findall(r"^  (\w+)  +\S", capsys.readouterr().out, re.MULTILINE)
    assert (
        " ".join(listed)
        == "up demo status doctor blocks verify links bench sim drain weights withdraw token init certs router daemon worker"
    )


@pytest.mark.parametrize(
    ("arguments", "fragments"),
    [
        (
            "up --help-all",
            ["usage: kvferry up [options]", "model: --model MODEL", "--request-timeout DURATION", "(default: 1GiB)"],
        ),
        ("daemon --help", ["main options: --role {prefill,decode,both} Role under", "RDMA: --rdma-devices, --rdma-gpu-devices"]),
        ("drain --help", ["usage: kvferry drain NODE... [options]", "arguments: NODE Node name", "main options: --router URL"]),
        ("help demo", ["--engine {reference,vllm,sglang}", "(default: reference)"]),
        ("worker -h", ["usage: kvferry worker --role {prefill,decode,both} --socket-dir DIR", "(required)"]),
        ("router --help-all", ["--stall-timeout DURATION", "env: KVFERRY_PREFILL_URLS"]),
    ],
)
def test_command_help_shows_groups_metavars_choices_and_defaults(arguments, fragments, capsys):
    with pytest.raises(SystemExit, match="0"):
        main(arguments.split())
    shown = " ".join(capsys.readouterr().out.split())
    assert [fragment for fragment in fragments if fragment not in shown] == []


@pytest.mark.parametrize(
    "arguments",
    [
        ["redis://:hunter2@127.0.0.1:1"],
        ["--password=hunter2"],
        ["router", "redis://:hunter2@127.0.0.1:1"],
        ["router", "--password", "hunter2"],
        ["router", "--directry=redis://:hunter2@127.0.0.1:1"],
        ["router", "--directory=user:hunter2@127.0.0.1:1"],
        ["router", "--directory-listen=redis://:hunter2/x@127.0.0.1:1"],
        ["router", "--prefill=http://user:hunter2#@127.0.0.1:1"],
        ["router", "--prefill=127.0.0.1:1", "--prefill=user:hunter2@127.0.0.1:1"],
        ["router", "--prefill=localhost", "--prefill=user:hunter2@127.0.0.1:1"],
        ["router", "--prefill= user:hunter2@127.0.0.1:1"],
        ["router", "--prefill=hunter2@127.0.0.1:1"],
        ["router", "stray", "user:hunter2@127.0.0.1:1"],
        ["drain", "node", "--router=http://127.0.0.1:1/?key=hunter2"],
    ],
    ids=" ".join,
)
def test_usage_errors_do_not_echo_credentials(arguments, capsys):
    with pytest.raises(SystemExit, match="2"):
        sys.exit(main(arguments))
    (line,) = capsys.readouterr().err.splitlines()
    assert "hunter2" not in line


def test_help_has_readable_sizes_and_no_markup(capsys: pytest.CaptureFixture[str]) -> None:
    benches = ("transfer", "reuse", "directory", "scale")
    for command in ("up", "demo", "doctor", "blocks", "router", "daemon", "worker", *(f"bench {bench}" for bench in benches)):
        with pytest.raises(SystemExit):
            main([*command.split(), "--help-all"])
        shown = capsys.readouterr().out
        assert "``" not in shown
        assert not re.search(r" SIZE\s(?:(?!\n  -)[\s\S])*default:\s+[0-9,]*[0-9]{5}", shown), command
        assert command not in ("daemon", "up") or "1GiB" in " ".join(shown.split())


def test_bench_lists_its_benchmarks(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["bench", "--help"]) == 0
    shown = capsys.readouterr().out
    assert all(f"\n  {bench} " in shown for bench in ("transfer", "reuse", "directory", "scale"))


@pytest.mark.slow
def test_closed_output_pipe_causes_no_traceback() -> None:
    """As ``head`` does, before the first byte is written."""
    for arguments in (["--help"], ["daemon", "--help"], ["doctor", "--json", "--port=0"]):
        reader, writer = os.pipe()
        os.close(reader)
        done = subprocess.run(
            [sys.executable, "-m", "kvferry.cli", *arguments],
            stdout=writer,
            stderr=subprocess.PIPE,
            text=True,
            timeout=60,
            check=False,
        )
        os.close(writer)
        assert done.stderr == "", arguments
        assert done.returncode in ((0, 141) if arguments[0] == "daemon" else (141,))  # some versions of argparse do not care


@pytest.mark.parametrize(
    ("argument", "status", "output"), [("--version", 0, f"kvferry {__version__}\n"), ("fly", 2, "")], ids=["valid", "invalid"]
)
def test_package_runs_as_the_command(monkeypatch, capsys, argument, status, output):
    monkeypatch.setattr("sys.argv", ["__main__.py", argument])
    with pytest.raises(SystemExit) as ended:
        runpy.run_module("kvferry", run_name="__main__")
    assert (ended.value.code, capsys.readouterr().out) == (status, output)


def test_module_of_each_benchmark_and_simulation_exists():
    modules = [f"kvferry.bench.{name}.command" for name in _BENCHES]
    modules += [action.module for action in ACTIONS.values()]
    assert [module for module in modules if not find_spec(module)] == []


def test_version_flag_prints_the_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--version"]) == 0
    assert capsys.readouterr().out == f"kvferry {__version__}\n"


@pytest.mark.parametrize(
    "arguments", [["fly"], ["up", "--prefill=0"], ["daemon", "--role=store"], ["drain"], ["up", "--dtype=int8", "--model=/"]]
)
def test_usage_error_is_one_line_and_status_2(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(arguments) == 2
    captured = capsys.readouterr()
    assert captured.out == ""
    assert len(captured.err.strip().splitlines()) == 1
    assert captured.err.startswith("kvferry: ")


@pytest.mark.parametrize(("absent", "named"), [("aiohttp", True), ("kvferry.router.main", False)])
def test_missing_pip_extra_is_named_in_the_error(absent: str, named: bool) -> None:
    """A module of ours that is missing is a defect, and shows as one. In a process of its own: imports would stay broken."""
    script = f"import sys; sys.modules[{absent!r}] = None; from kvferry.cli import main; sys.exit(main(['router']))"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=False)
    assert ("pip install 'kvferry[router]'" in done.stderr) is named
    assert ("Traceback" in done.stderr) is not named
    assert done.returncode == (2 if named else 1)


def test_exit_status_depends_on_the_kind_of_error() -> None:
    assert exit_status(ConfigError("x")) == exit_status(MemoryUnavailableError("x")) == 2
    assert exit_status(InternalError("x")) == 1


def test_value_that_looks_like_a_flag_gets_a_hint(capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["up", "--vllm-args", "--enforce-eager"])
    assert "--vllm-args=VALUE" in capsys.readouterr().err


@pytest.mark.parametrize(("typed", "meant"), [("erase", "blocks erase"), ("drian", "drain"), ("stats", "status")])
def test_unknown_command_suggests_the_closest_command_or_action(capsys, typed, meant):
    assert main([typed]) == 2
    assert f"Did you mean `kvferry {meant}`?" in capsys.readouterr().err


@pytest.mark.parametrize("flag", ["--tenant", "--namespace"])
def test_every_action_accepts_both_names_for_a_tenant(flag):
    assert parse(FindConfig, ["text", flag, "acme"], prog="find").namespace == "acme"
    assert parse(EraseConfig, [flag, "acme"], prog="erase").tenant == "acme"
