"""One parse: flags beat variables beat defaults; every mistake names its source."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.common.options import environment_of_children, parse, to_arguments
from kvferry.common.values import parse_size
from kvferry.config import (
    Bandwidth,
    DaemonConfig,
    DrainConfig,
    PathPolicy,
    Quota,
    RouterConfig,
    UpConfig,
    WorkerConfig,
    require_reachable,
)
from kvferry.errors import ConfigError
from kvferry.types import Path as DataPath

DAEMON = DaemonConfig(node="n", socket_dir=Path("/s"), directory="unix:/d")


def test_flags_override_variables_which_override_defaults() -> None:
    config = parse(UpConfig, ["--prefill", "2"], {"KVFERRY_PREFILL": "3", "KVFERRY_DECODE": "4"}, prog="kvferry up")
    assert (config.prefill, config.decode, config.port) == (2, 4, 8000)


def test_router_ignores_the_env_vars_that_set_instance_counts_for_the_up_command() -> None:
    ups = {"KVFERRY_PREFILL": "2", "KVFERRY_DECODE": "1"}
    assert parse(RouterConfig, [], ups, prog="kvferry router") == RouterConfig()
    config = parse(RouterConfig, ["--decode=http://d:1/v1/,https://e"], ups | {"KVFERRY_PREFILL_URLS": "http://p"}, prog="p")
    assert (config.prefill, config.decode) == (("http://p",), ("http://d:1", "https://e"))


def test_variable_that_kubernetes_injects_for_a_kvferry_service_is_not_read_as_the_port_option() -> None:
    assert parse(RouterConfig, [], {"KVFERRY_PORT": "tcp://10.96.3.7:8000"}, prog="kvferry router").port == 8000
    assert parse(RouterConfig, [], {"KVFERRY_PORT": "8001"}, prog="kvferry router").port == 8001
    with pytest.raises(ConfigError, match="KVFERRY_PORT cannot be 'http"):
        parse(RouterConfig, [], {"KVFERRY_PORT": "http://"}, prog="kvferry router")


def test_child_process_inherits_no_variable_that_overrides_its_defaults() -> None:
    ours = {
        "KVFERRY_VERIFY": "off",
        "KVFERRY_DISK_DIR": "/d",
        "KVFERRY_FEATURES": "core",
        "PATH": "/bin",
    }
    theirs = environment_of_children(ours)
    assert parse(DaemonConfig, to_arguments(DAEMON), theirs, prog="kvferry daemon") == DAEMON
    assert theirs == {"KVFERRY_FEATURES": "core", "PATH": "/bin"}


@pytest.mark.parametrize("listen", ["0.0.0.0:7300", "[::]:0"])
def test_wildcard_address_is_not_announced(listen: str) -> None:
    with pytest.raises(ConfigError, match="--data-advertise"):
        require_reachable("--data-listen", listen, "")
    require_reachable("--data-listen", listen, "here:7300")
    require_reachable("--data-listen", "127.0.0.1:0", "")
    require_reachable("--data-listen", "here:0", "")


@pytest.mark.parametrize("url", ["2", "ftp://p", "http://", "http://p:70000", "http://user:word@p"])
def test_invalid_server_url_is_refused(url: str) -> None:
    with pytest.raises(ConfigError, match="--prefill cannot be"):
        parse(RouterConfig, [f"--prefill={url}"], {}, prog="kvferry router")


POLICIES = st.lists(st.sampled_from([DataPath.SHM, DataPath.RDMA, DataPath.TCP]), min_size=1, unique=True).map(
    lambda p: PathPolicy(tuple(p))
)


@given(
    POLICIES,
    st.integers(1, 2**50),
    st.one_of(st.none(), st.just(Path("/mnt/huge"))),
    st.booleans(),
    st.text(st.characters(min_codepoint=0x20, max_codepoint=0x7E), min_size=1).map(str.strip).filter(bool),
)
def test_config_round_trips_through_command_line_arguments(
    path: PathPolicy, size: int, arena: Path | None, lifeline: bool, node: str
) -> None:
    config = replace(DAEMON, path=path, pool_bytes=size, arena_dir=arena, die_with_parent=lifeline, node=node)
    assert parse(DaemonConfig, to_arguments(config), {}, prog="kvferry daemon") == config


@pytest.mark.parametrize(
    ("text", "paths"),
    [
        ("auto", [DataPath.SHM, DataPath.RDMA, DataPath.TCP]),
        ("shm", [DataPath.SHM]),
        ("tcp", [DataPath.TCP]),
        ("require=rdma", [DataPath.RDMA]),
        ("require=shm", [DataPath.SHM]),
        ("prefer=shm", [DataPath.SHM, DataPath.RDMA, DataPath.TCP]),
        ("prefer=tcp", [DataPath.TCP, DataPath.SHM, DataPath.RDMA]),
        ("allow=tcp", [DataPath.TCP]),
        ("allow=shm,tcp", [DataPath.SHM, DataPath.TCP]),
        ("allow=tcp, shm", [DataPath.TCP, DataPath.SHM]),
    ],
)
def test_required_preferred_and_allowed_transports_are_parsed(text: str, paths: list[DataPath]) -> None:
    assert PathPolicy.parse(text) == PathPolicy(tuple(paths))


@pytest.mark.parametrize(
    "text",
    ["", "staged", "shm,tcp", "=shm", "require", "require=", "require=shm,tcp", "deny=tcp", "allow=tcp,roce"],
)
def test_invalid_path_policy_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="require=PATH"):
        PathPolicy.parse(text)


@given(POLICIES)
def test_transport_preference_list_round_trips_through_text(policy: PathPolicy) -> None:
    assert PathPolicy.parse(str(policy)) == policy


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("0", 0),
        ("4096", 4096),
        ("1k", 1024),
        ("1KB", 1000),
        ("1KiB", 1024),
        ("1.5GiB", 3 << 29),
        ("2g", 2 << 30),
        ("1 TiB", 1 << 40),
    ],
)
def test_sizes_are_parsed(text: str, size: int) -> None:
    assert parse_size(text) == size


@pytest.mark.parametrize(
    ("arguments", "variables", "named"),
    [
        (["--pool-bytes=lots"], {}, ["--pool-bytes", "lots"]),
        ([], {"KVFERRY_POOL_BYTES": "-1"}, ["KVFERRY_POOL_BYTES", "-1"]),
        (["--path=pigeon"], {}, ["--path", "require=PATH"]),
        (["--die-with-parent=perhaps"], {}, ["--die-with-parent", "perhaps"]),
    ],
)
def test_errors_name_the_source_of_the_setting(arguments: list[str], variables: dict[str, str], named: list[str]) -> None:
    with pytest.raises(ConfigError) as caught:
        parse(DaemonConfig, [*to_arguments(DAEMON), *arguments], variables, prog="kvferry daemon")
    for part in named:
        assert part in str(caught.value)


def test_a_list_round_trips_to_a_child_process() -> None:
    quotas = (Quota.parse("acme=2GiB"), Quota.parse("dev=10%"))
    weights = (Bandwidth.parse("acme=3"), Bandwidth.parse("dev=0.5"))
    config = replace(DAEMON, quota=quotas, bandwidth=weights)
    assert {"--quota=acme=2GiB,dev=10%", "--bandwidth=acme=3,dev=0.5"} <= set(to_arguments(config))
    assert parse(DaemonConfig, to_arguments(config), {}, prog="kvferry daemon") == config


@pytest.mark.parametrize("wrong", ["acme", "acme=", "acme=0", "acme=-1", "acme=inf", "acme=nan", "acme=much"])
def test_bandwidth_weight_must_be_positive(wrong: str) -> None:
    with pytest.raises(ConfigError, match="--bandwidth"):
        parse(DaemonConfig, [*to_arguments(DAEMON), f"--bandwidth={wrong}"], {}, prog="kvferry daemon")


def test_a_missing_required_option_is_named() -> None:
    with pytest.raises(ConfigError, match="--role"):
        parse(WorkerConfig, [], {}, prog="kvferry worker")


def test_boolean_flag_does_not_consume_a_positional_argument() -> None:
    def read(*argv: str) -> DrainConfig:
        return parse(DrainConfig, argv, {}, prog="kvferry drain")

    assert read("--json", "p-0") == read("p-0", "--json") == read("--json=true", "p-0") == DrainConfig(nodes=("p-0",), json=True)
    assert read("--json", "false", "p-0") == read("p-0", "--json=no") == DrainConfig(nodes=("p-0",))
