"""The ``sidecar`` setting, and the options that an engine derives for its sidecar."""

import os
import socket
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvferry.common.host_addresses import can_listen
from kvferry.common.options import parse
from kvferry.config import DaemonConfig
from kvferry.errors import ConfigError
from kvferry.types import Role
from kvferry.workers.session.managed_options import ApiServer, EngineFacts, complete_options
from kvferry.workers.session.sidecar_options import format_flags
from kvferry.workers.vllm.compat.server import find_api_server, find_published_api_server, find_served_name, publish_api_server
from kvferry.workers.vllm.settings import settings_of
from kvferry.workers.vllm.sidecar import managed
from kvferry.workers.vllm.topology import Topology

ENGINE = EngineFacts("10.0.0.7", Role.PREFILL, ApiServer("", 8100))
ROUTER = {"KVFERRY_DIRECTORY": "router:7000"}


@pytest.fixture(autouse=True)
def routes(monkeypatch):
    """The source address for each destination. tests/system/net/test_hosts.py has real routes."""
    table = {}
    monkeypatch.setattr("kvferry.common.host_addresses._find_route", lambda host: table.get(host, ""))
    monkeypatch.setattr("kvferry.workers.session.managed_options.can_listen", lambda _: True)
    return table


def configure(options, engine=ENGINE, environ=ROUTER, socket_dir="/run/a"):
    """Return the configuration that the sidecar would run with."""
    flags = format_flags(complete_options(options, Path(socket_dir), engine, environ))
    return parse(DaemonConfig, list(flags), environ, prog="kvferry daemon")


def test_sidecar_defaults_are_derived_from_the_engines_address_and_role():
    config = configure({})
    assert (config.listen, config.data_listen) == ("10.0.0.7:0", "10.0.0.7:0")
    assert (config.role, config.engine_url, config.directory) == (Role.PREFILL, "8100", "router:7000")
    assert config.node != configure({}, socket_dir="/run/b").node


@pytest.mark.parametrize("directory", ["router:7000", "redis://u:p@router/1", "redis+sentinel://gone:1,router:2/name"])
def test_route_to_the_directory_wins_unless_the_operator_names_an_address(routes, directory):
    routes["router"] = "10.1.0.7"
    assert configure({"directory": directory}).listen == "10.1.0.7:0"
    for variable in ("VLLM_HOST_IP", "SGLANG_HOST_IP"):
        assert configure({"directory": directory}, environ={variable: ENGINE.host}).listen == "10.0.0.7:0"


@pytest.mark.parametrize("engine", [ENGINE, EngineFacts("")], ids=["default route", "no default route"])
def test_network_of_nixls_side_channel_is_used_unless_a_directory_has_a_route(routes, engine):
    routes |= {"10.2.0.1": "10.2.0.7", "router": "10.1.0.7"}
    environ = {"VLLM_NIXL_SIDE_CHANNEL_HOST": "10.2.0.1"}
    assert configure({}, engine, environ).listen == "10.2.0.7:0"
    assert configure({}, engine, environ | ROUTER).listen == "10.1.0.7:0"


@pytest.mark.parametrize("variable", ["VLLM_HOST_IP", "HOST_IP", "SGLANG_LOCAL_IP_NIC"])
def test_log_names_the_variable_that_chose_the_address(caplog, variable):
    with caplog.at_level("INFO"):
        configure({}, environ={variable: "eth1" if variable.endswith("NIC") else ENGINE.host})
    assert f"listens on 10.0.0.7, because {variable} " in caplog.text


@pytest.mark.parametrize("engine_host", [ENGINE.host, "127.0.0.1"], ids=["default route", "no default route"])
def test_network_of_the_engines_host_flag_is_used_unless_a_directory_has_a_route(routes, engine_host):
    routes |= {"10.2.0.7": "10.2.0.7", "router": "10.1.0.7"}
    engine = EngineFacts(engine_host, server=ApiServer("10.2.0.7", 30000))
    config = configure({}, engine, {})
    assert (config.listen, config.data_listen) == ("10.2.0.7:0", "10.2.0.7:0")
    assert configure({}, engine).listen == "10.1.0.7:0"


@pytest.mark.parametrize("variable", ["VLLM_HOST_IP", "SGLANG_HOST_IP"])
def test_error_names_the_variable_that_has_another_hosts_address(monkeypatch, variable):
    monkeypatch.setattr("kvferry.workers.session.managed_options.can_listen", can_listen)
    engine = EngineFacts("203.0.113.9")
    with pytest.raises(ConfigError, match=f"because {variable} names it"):
        configure({}, engine, {variable: engine.host})
    assert configure({"listen": "127.0.0.1:0"}, engine, {variable: engine.host}).data_listen == "127.0.0.1:0"


def test_api_server_keeps_its_ipv4_address_if_the_directory_has_only_ipv6(routes):
    routes["router"] = "fd00::7"
    config = configure({})
    assert (config.listen, config.engine_url) == ("[fd00::7]:0", "http://10.0.0.7:8100")


def test_host_without_a_directory_or_default_route_uses_its_name(routes):
    routes[socket.gethostname()] = "10.1.0.7"
    assert configure({}, EngineFacts(""), environ={}).listen == "10.1.0.7:0"


def test_settings_override_variables_and_files_which_override_defaults(tmp_path):
    (file := tmp_path / "kvferry.toml").write_text('[daemon]\nengine-url = "9000"\npool-bytes = "2MiB"\n')
    environ = ROUTER | {"KVFERRY_ENGINE_ROLE": "decode", "KVFERRY_LISTEN": "127.0.0.1:0", "KVFERRY_NODE": "variable"}
    config = configure({"node": "setting", "config": file}, environ=environ)
    assert (config.node, config.role, config.engine_url) == ("setting", Role.DECODE, "9000")
    assert (config.listen, config.data_listen) == ("127.0.0.1:0", "127.0.0.1:0")
    assert (config.pool_bytes, config.grow_pool) == (2 << 20, False)


def test_wildcard_listen_address_is_advertised_as_the_engines_address():
    config = configure({"listen": "0.0.0.0:7100"})
    assert (config.advertise, config.data_listen, config.data_advertise) == ("10.0.0.7:0", "0.0.0.0:0", "10.0.0.7:0")


@pytest.mark.parametrize(
    ("server", "url"), [(ApiServer("127.0.0.1", 81), "http://127.0.0.1:81"), (ApiServer("::", 81, True), "https://[fd00::7]:81")]
)
def test_engine_url_is_derived_from_the_api_server_address(server, url):
    config = configure({}, EngineFacts("fd00::7", server=server))
    assert (config.engine_url, config.listen) == (url, "[fd00::7]:0")


def test_sidecar_advertises_no_engine_url_if_the_engine_has_no_http_server():
    assert configure({"role": "decode"}, EngineFacts("10.0.0.7")).engine_url == "none"


def test_second_sidecar_of_an_engine_gets_its_own_name_and_does_not_register_the_engine_with_the_router():
    config = configure(
        {"node": "big", "role": "decode"}, EngineFacts("10.0.0.8", suffix="r8"), ROUTER | {"KVFERRY_ENGINE_URL": "81"}
    )
    assert (config.node, config.role, config.engine_url) == ("big-r8", None, "")


def test_password_in_a_setting_causes_a_warning_that_does_not_print_it(caplog):
    options = settings_of({"sidecar": {"directory": "redis://:hunter2@redis:6379"}})
    configure(options.sidecar)
    assert "KVFERRY_DIRECTORY" in caplog.text
    assert "hunter2" not in caplog.text + repr(options)


@pytest.mark.parametrize(
    ("value", "why"),
    [
        (3, "expected true, false or an object"),
        ({"store_byte": 1}, "did you mean store_bytes"),
        ({"ready_fd": 3}, "ready_fd"),
        ({"disk_dir": False}, "takes a value"),
    ],
)
def test_sidecar_setting_with_a_wrong_type_or_an_unknown_option_is_refused(value, why):
    with pytest.raises(ConfigError, match=why):
        settings_of({"sidecar": value})


def test_socket_dir_is_temporary_unless_it_is_given():
    assert settings_of({"sidecar": True}).socket_dir is None
    assert settings_of({"sidecar": {"socket-dir": "/run/a"}}) == settings_of({"sidecar": "true", "socket_dir": "/run/a"})
    assert settings_of({"sidecar": False}) == settings_of({})


@pytest.mark.parametrize(
    ("command", "server"),
    [
        ("vllm serve m", ("", 8000, False)),
        ("vllm serve m -tp 8 --port=81 --host 10.0.0.7 --ssl_certfile c", ("10.0.0.7", 81, True)),
        ("/lib/vllm/entrypoints/openai/api_server.py --model m --port 81", ("", 81, False)),
        ("vllm serve m --port 81 -dpm -dpl 4", ("", 83, False)),
        ("vllm serve m --port 81 -dpm -dpl 4 -dpr 5", ("", 82, False)),
        ("vllm serve m --headless", None),
        ("vllm serve m --uds /run/vllm.sock", None),
        ("/lib/dynamo/vllm/__main__.py --model m", None),
    ],
)
def test_api_server_address_is_read_from_the_command_line(command, server):
    assert find_api_server(command.split(), dp_index=6) == server


def test_served_model_name_stays_the_hugging_face_id_when_it_resolves_to_a_local_snapshot():
    snapshot = "/hub/models--acme--tiny/snapshots/0123"
    assert find_served_name(snapshot, ["vllm", "serve", "acme/tiny"]) == "acme/tiny"
    assert find_served_name(snapshot, ["vllm", "serve", snapshot]) == snapshot
    assert find_served_name("alias", ["vllm", "serve", "--config", "file"]) == "alias"


def test_flags_override_vllms_configuration_file(tmp_path):
    (file := tmp_path / "vllm.yaml").write_text("host: 10.0.0.7\nport: 81\n")
    assert find_api_server(["vllm", "serve", "--port", "82", "--config", str(file)]) == ("10.0.0.7", 82, False)


@pytest.mark.parametrize(("hosts", "owners"), [("aaaa", [0]), ("aabb", [0, 2]), ("aaab", [0, 1, 2, 3]), ("abab", [0, 1, 2, 3])])
def test_each_rank_that_ray_places_has_exactly_one_sidecar_on_its_host(monkeypatch, hosts, owners):
    started = []
    monkeypatch.setattr(managed, "get_host_address", lambda: "127.0.0.1")
    monkeypatch.setattr(managed, "gather_from_ranks", lambda _: [(f"token{rank}", host) for rank, host in enumerate(hosts)])
    monkeypatch.setattr(managed, "ManagedSidecar", lambda _, path, facts, is_owner, **__: started.append((path, facts, is_owner)))
    parallel = SimpleNamespace(distributed_executor_backend="ray", data_parallel_hybrid_lb=False)
    for rank in range(4):
        engine = SimpleNamespace(parallel_config=parallel, instance_id="1")
        managed.start_sidecar(settings_of({"sidecar": True}), engine, Topology(tp_rank=rank, tp_size=4), Role.BOTH)
    assert [rank for rank, (*_, is_owner) in enumerate(started) if is_owner] == owners
    places = [(host, path) for host, (path, *_) in zip(hosts, started, strict=True)]
    assert sorted(places[rank] for rank in owners) == sorted(set(places))
    assert [started[rank][1].suffix for rank in owners] == ["", *(f"r{rank}" for rank in owners[1:])]


@pytest.mark.parametrize(("rank_host", "host"), [("head", ""), ("other", "10.0.0.1")])
def test_rank_that_ray_starts_finds_the_api_server(tmp_path, monkeypatch, rank_host, host):
    (tmp_path / "vllm.yaml").write_text("port: 8100\napi-key: secret")
    monkeypatch.setitem(sys.modules, "vllm.utils.network_utils", SimpleNamespace(get_ip=lambda: "10.0.0.1"))
    with monkeypatch.context() as patch:
        patch.setattr(os, "environ", {"VLLM_RAY_EXTRA_ENV_VARS_TO_COPY": "OWN", "OWN": "1"})
        patch.setattr(socket, "gethostname", lambda: "head")
        publish_api_server(["vllm", "serve", "model", f"--config={tmp_path}/vllm.yaml"])
        copied = {name: os.environ[name] for name in os.environ["VLLM_RAY_EXTRA_ENV_VARS_TO_COPY"].split(",")}
        patch.setattr(os, "environ", copied)
        patch.setattr(socket, "gethostname", lambda: rank_host)
        assert find_published_api_server() == (host, 8100, False)
    assert "OWN" in copied
    assert "secret" not in str(copied)
