"""Options accept ordinary spellings, refuse the rest with a cause, and warn when they have no effect."""

import dataclasses
import math
import shlex
from pathlib import Path

import pytest

from kvferry import config
from kvferry.common.options import parse, to_arguments
from kvferry.config import Bandwidth, Engine, PathPolicy, Quota
from kvferry.errors import ConfigError
from kvferry.types import Eviction
from kvferry.types import Path as DataPath

COMMANDS = {
    "up": (config.UpCommandConfig, {}),
    "demo": (config.DemoConfig, {}),
    "router": (config.RouterConfig, {}),
    "doctor": (config.DoctorConfig, {}),
    "drain": (config.DrainConfig, {"KVFERRY_NODES": "n"}),
    "daemon": (config.DaemonConfig, {}),
    "worker": (config.WorkerConfig, {"KVFERRY_ROLE": "both", "KVFERRY_SOCKET_DIR": "/s"}),
}
FIELDS = [(command, field) for command, (cls, _) in COMMANDS.items() for field in dataclasses.fields(cls)]
WEEK = 7 * 24 * 3600


def read(line, **variables):
    command, *argv = shlex.split(line)
    cls, required = COMMANDS[command]
    return parse(cls, argv, required | variables, prog=f"kvferry {command}")


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("up --quota 'acme = 1Gi'", (Quota("acme", 1 << 30),)),
        ("up --quota 'a = 10 % , b==2g,'", (Quota("a", share=0.1), Quota("b=", 2 << 30))),
        ("up --quota acme=0", (Quota("acme"),)),
        ("up --bandwidth 'acme = 3'", (Bandwidth("acme", 3),)),
        ("up --request-timeout 30s", 30),
        ("router --request-timeout 0", WEEK),
        ("router --request-timeout inf", WEEK),
        ("router --stop-seconds 1m", 60),
        ("up --context 8k", 8000),
        ("worker --context 8K", 8192),
        ("up --context -1", 0),
        ("up --path TCP", PathPolicy.TCP),
        ("up --path ' Require = shm'", PathPolicy.SHM),
        ("up --dtype bf16", "bfloat16"),
        ("worker --dtype torch.Half", "float16"),
        ("up --log-level WARN", "warning"),
        ("up --pool_bytes 1e+09", 10**9),
        ("up --host [::1]", "::1"),
        ("up --disk-dir ''", None),
        ("up --disk-dir ' ~/kv'", Path("/home/user/kv")),
        ("up --object-url ~/kv", "file:///home/user/kv"),
        ("up --object-url ' S3://bucket/Prefix'", "s3://bucket/Prefix"),
        ("up --engine reference", Engine.TORCH),
        ("demo --engine torch", Engine.TORCH),
        ("demo --engine vLLM", Engine.VLLM),
        ("demo --json ON", True),
        ("router --prefill p:8100 --prefill http://p:8100/v1/,q", ("http://p:8100", "http://q")),
        ("router --directory Embedded", "embedded"),
        ("drain --router http://127.0.0.1:8000/v1", "http://127.0.0.1:8000"),
        ("drain --timeout 5m", 300),
        ("daemon --eviction S3-FIFO", Eviction.S3FIFO),
        ("daemon --ttl never", math.inf),
        ("daemon --node ' decode-0 '", "decode-0"),
        ("daemon --advertise decode-0", "decode-0:0"),
        ("daemon --data-listen :7200", "0.0.0.0:7200"),
        ("daemon --data-from 127.0.0.1 --data-from 127.0.0.2", "127.0.0.1,127.0.0.2"),
        ("daemon --directory 'REDIS://:Pw@redis:6379\n'", "redis://:Pw@redis:6379"),
        ("daemon --directory unix:~/d.sock", "unix:/home/user/d.sock"),
        ("doctor --require 'RDMA, tcp'", (DataPath.RDMA, DataPath.TCP)),
    ],
)
def test_alternative_spelling_of_an_option_value_is_accepted_and_reaches_child_processes(line, expected, monkeypatch):
    monkeypatch.setenv("HOME", "/home/user")
    command, flag = line.split()[:2]
    parsed = read(line)
    assert getattr(parsed, flag[2:].replace("-", "_")) == expected
    if command != "drain":
        assert read(shlex.join([command, *to_arguments(parsed)])) == parsed


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("router --max-requests 0", "greater than 0"),
        ("router --max-body-bytes 0", "greater than 0"),
        ("router --port 70000", "0 to 65535"),
        ("router --host 0.0.0.0:8000", "without a scheme or port"),
        ("router --directory redis", "redis://"),
        ("worker --block-tokens 0", "greater than 0"),
        ("worker --dtype fp8", "bfloat16"),
        ("up --pool-bytes 1.5", "needs a unit"),
        ("up --quota 'a=1Gi b=2Gi'", "commas"),
        ("up --bandwidth 'a=1;b=2'", "commas"),
        ("up --disk-dir s3://bucket", "not a URL"),
        ("up --disk-dir ~no-such-user/kv", "home directory"),
        ("daemon --socket-dir ''", "empty"),
        ("daemon --listen 7100", "HOST:PORT"),
        ("daemon --listen 127.0.0.1:70000", "0 to 65535"),
        ("daemon --advertise :7100", "host is missing"),
    ],
)
def test_invalid_value_is_refused_with_its_cause(line, cause):
    with pytest.raises(ConfigError, match=f"^{line.split()[1]} cannot be .*{cause}"):
        read(line)


@pytest.mark.parametrize("text", ["nan", "-2", "-inf", "1e999", "", "5 apples"])
def test_every_numeric_option_refuses_nonsense(text):
    types = ("int", "float", *(("int | None", "float | None") if text else ()))  # A blank optional value means unset.
    flags = [(command, "--" + field.name.replace("_", "-")) for command, field in FIELDS if field.type in types]
    assert ("router", "--stall-timeout") in flags
    for command, flag in flags:
        with pytest.raises(ConfigError, match=flag):
            read(f"{command} '{flag}={text}'")


@pytest.mark.parametrize("command", COMMANDS)
def test_blank_environment_variables_are_treated_as_unset(command, capsys):
    names = [field.name for each, field in FIELDS if each == command and field.default is not dataclasses.MISSING]
    assert read(command, **{f"KVFERRY_{name.upper()}": " \n" for name in names}) == read(command)
    assert capsys.readouterr().err == ""


def test_router_with_explicit_vllm_urls_accepts_a_kvferry_directory_variable_meant_for_sidecars():
    assert read("router --prefill http://p --decode http://d", KVFERRY_DIRECTORY="router:7000").prefill == ("http://p",)


@pytest.mark.parametrize("name", ["split-prefill", "share-prompts"])
def test_error_names_a_removed_flag_or_variable(name):
    variable = f"KVFERRY_{name.upper().replace('-', '_')}"
    with pytest.raises(ConfigError, match=f"--{name} has been removed"):
        read(f"router --{name} idle")
    with pytest.raises(ConfigError, match=f"{variable} has been removed"):
        read("router", **{variable: "idle"})


@pytest.mark.parametrize(
    ("line", "remedy", "warning"),
    [
        ("daemon --ttl 60", "--eviction ttl", "--ttl has no effect"),
        ("daemon --disk-bytes 1GiB", "--disk-dir /d", "--disk-bytes has no effect"),
        ("up --disk-write back", "--disk-dir /d", "--disk-write has no effect"),
        ("up --engine vllm --chunk-tokens 64", "--engine torch", "--chunk-tokens has no effect"),
        ("router --directory redis://r --directory-listen h:1", "--directory embedded", "--directory-listen has no effect"),
        ("doctor --wait 5", "--peer h:1", "--wait has no effect"),
    ],
)
def test_cli_flag_causes_a_warning_only_if_other_settings_make_it_ineffective(line, remedy, warning, capsys):
    read(line)
    assert warning in capsys.readouterr().err
    read(f"{line} {remedy}")
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(("quota", "warning"), [("a=1Gi,a=2Gi", "the last one applies"), ("a=10", "did you mean 10%")])
def test_quota_option_that_is_probably_a_mistake_prints_a_warning(quota, warning, capsys):
    read(f"daemon --quota {quota}")
    assert warning in capsys.readouterr().err


def test_unknown_environment_variable_causes_a_warning_only_if_it_looks_like_a_typo(capsys):
    others = {"KVFERRY_PREFILL": "2", "KVFERRY_SERVICE_HOST": "10.96.0.7", "KVFERRY_DIRECTORY_PORT": "tcp://10.96.0.8:7000"}
    read("daemon", KVFERRY_POOL_BYTE="2Gi", **others)
    (line,) = capsys.readouterr().err.splitlines()
    assert line.endswith("KVFERRY_POOL_BYTE; did you mean KVFERRY_POOL_BYTES?")


def test_config_repr_hides_credentials():
    assert "directory='redis://***@redis:6379'" in repr(read("daemon --directory redis://:hunter2@redis:6379"))
