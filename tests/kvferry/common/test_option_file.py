"""Options from a TOML file."""

import re
from pathlib import Path

import pytest

from kvferry import cli
from kvferry.common.option_file import COMMANDS
from kvferry.common.options import parse
from kvferry.config import DaemonConfig, DrainConfig, RouterConfig, WorkerConfig
from kvferry.errors import ConfigError

CONFIGS = {"router": RouterConfig, "daemon": DaemonConfig, "drain": DrainConfig, "worker": WorkerConfig}


@pytest.fixture
def load(tmp_path):
    def load(command, text, *flags, **environ):
        path = tmp_path / "kvferry.toml"
        path.write_bytes(text if isinstance(text, bytes) else text.encode())
        return parse(CONFIGS[command], flags, {"KVFERRY_CONFIG": str(path), **environ}, prog=f"kvferry {command}")

    return load


def test_documented_example_is_accepted(load, tmp_path):
    example = re.search(r"(?s)```toml\n(.*?)```", (Path(__file__).parents[3] / "docs/reference/configuration.md").read_text())[1]
    router = load("router", example)
    daemon = load("daemon", example)
    assert (router.port, router.directory) == (9000, "redis://redis:6379")
    assert (daemon.pool_bytes, daemon.disk_dir, daemon.directory) == (8 << 30, tmp_path / "cache", router.directory)
    assert [(quota.namespace, quota.share) for quota in daemon.quota] == [("acme", 0.25)]


def test_flags_override_variables_which_override_the_file(load):
    text = "port = 1\n[router]\nport = 2"
    assert load("router", "port = 1").port == 1
    assert load("router", text).port == 2
    assert load("router", text, KVFERRY_PORT="3").port == 3
    assert load("router", text, "--port=4", KVFERRY_PORT="3").port == 4
    assert load("router", text, "--config=").port == 8000


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_config_file_accepts_option_names_in_any_case_with_dashes_or_underscores(load, encoding):
    text = '[Router]\r\nSTALL_TIMEOUT = "7s"\r\n--prefill = ["a:1", "b:2"]\r\ndie_with_parent = true\r\nstop-seconds = 1.5'
    config = load("router", text.encode(encoding))
    assert (config.stall_timeout, config.die_with_parent, config.stop_seconds) == (7, True, 1.5)
    assert config.prefill == ("http://a:1", "http://b:2")


def test_toml_file_supplies_required_options_even_if_a_section_is_named_like_an_option(load):
    assert load("worker", 'role = "decode"\nsocket-dir = "/run/kv"').socket_dir == Path("/run/kv")
    config = load("drain", '[router]\nport = 1\n[drain]\nrouter = "r:1"\nnodes = ["a", "b"]')
    assert (config.router, config.nodes) == ("http://r:1", ("a", "b"))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("max-request = 1", "did you mean 'max-requests'"),
        ("[rooter]\nport = 1", "did you mean 'router'"),
        ("[router.http]\nport = 1", "unknown table 'http'"),
        ("eviction = 'hunter2'", r"such as \[daemon\]"),
        ("port = 70000", r"port in .*kvferry.toml cannot be"),
        ("host = ['a', 'b']", "has a list"),
        ("log_level = 'info'\nlog-level = 'info'", "set twice"),
        ("\ndirectory = redis://:hunter2@h", "line 2, column 13"),
        (b"host = '\xe9'", "not UTF-8"),
        pytest.param("a = " + "[" * 5000, "nested too deeply", id="deep"),
    ],
)
def test_error_for_an_invalid_option_file_names_the_mistake_without_echoing_secrets(load, text, message):
    with pytest.raises(ConfigError, match=message) as caught:
        load("router", text)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(("path", "message"), [("/no/such.toml", "No such file"), ("/dev/zero", "4 MiB"), ("/", "directory")])
def test_option_file_that_is_missing_too_large_or_a_directory_is_refused(path, message, capsys):
    assert cli.main(["router", "--config", path]) == 2
    assert message in capsys.readouterr().err


def test_every_cli_command_can_have_a_section_in_the_option_file():
    assert set(cli._COMMANDS) <= set(COMMANDS)


@pytest.mark.parametrize(
    ("flags", "seconds"), [("", 25), ("--directory=redis://redis", 1800), ("--directory=redis://redis --stop-seconds=25", 25)]
)
def test_only_a_router_with_peers_waits_long_for_its_streams_by_default(flags, seconds):
    assert parse(RouterConfig, flags.split(), {}, prog="router").choose_stop_seconds() == seconds
