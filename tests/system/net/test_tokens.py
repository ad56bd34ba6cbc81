"""The README's router with real sidecars and mock engines on other hosts, and a host that has no token."""

import json
import os
import subprocess
import sys

import pytest

from tests.fakes import mock_engine
from tests.support import ports
from tests.support.readme_fleets import KVFERRY, ReadmeFleet
from tests.support.sites import Site

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(600),
    pytest.mark.skipif(os.getuid() != 0, reason="needs namespaces: run make test-net"),
]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("site")) as site:
        yield site


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return mock_engine.write_model(tmp_path_factory.mktemp("models") / "mock")


@pytest.fixture(scope="module")
def fleet(site, model):
    fleet = ReadmeFleet(site)
    fleet.nodes = start_pair(site, model, fleet.directory, KVFERRY_TOKEN=fleet.token)
    wait_for_handoff(site, fleet.head)
    return fleet


@pytest.fixture(scope="module")
def stranger(site):
    return site.add_host("stranger")


def start_pair(site, model, directory, **variables):
    hosts = []
    for role in ("prefill", "decode"):
        host = site.add_host(role)
        flags = (f"--socket-dir={host.folder}/s", f"--listen={host.ip}:0")
        daemon = ("daemon", f"--node={role}", f"--directory={directory}", "--pool-bytes=4MiB", "--path=tcp")
        worker = ("-m", mock_engine.MODULE, "worker", f"--role={role}", f"--model={model}", "--context=512")
        host.start(*KVFERRY, *daemon, *flags, env=os.environ | variables)
        host.start(sys.executable, *worker, *flags, env=os.environ | variables)
        hosts.append(host)
    return hosts


def wait_for_handoff(site, head):
    summary = site.wait_for(lambda: head.post("/v1/completions", model="mock", prompt=[1] * 99, max_tokens=4).get("kvferry"))
    assert summary["prefill"] == "prefill"


def describe_ports(host, fleet):
    """Return what a peer without credentials gets from each port that listens on ``host``."""
    addresses = [line.split()[3].replace("*", host.ip) for line in host.run("ss", "-Hltn").splitlines()]
    return json.loads(host.run(sys.executable, "-m", ports.__name__, fleet.head.folder / "state/ca/tls.crt", *addresses))


def fetch_status(host, url, *flags):
    return host.run("curl", "--silent", "--noproxy", "*", "--output", "/dev/null", "--write-out", "%{http_code}", *flags, url)


def run_failing(host, *arguments, **variables):
    with pytest.raises(subprocess.CalledProcessError) as caught:
        host.run(*KVFERRY, *arguments, env=os.environ | variables, stderr=subprocess.STDOUT, timeout=120)
    assert caught.value.returncode == 2, caught.value.output
    return caught.value.output


def test_fleet_outlasts_a_restart_of_its_router_which_prints_its_secrets_once(site, fleet):
    fleet.restart_router()
    wait_for_handoff(site, fleet.head)
    assert fleet.run_command("token").strip() == fleet.token
    logs = "".join(host.log.read_text() for host in (fleet.head, *fleet.nodes))
    admin_key = (fleet.head.folder / "state/admin-key").read_text().strip()
    assert (logs.count(fleet.token), logs.count(admin_key)) == (1, 1)


def test_commands_on_the_routers_host_need_no_setting(fleet):
    assert fleet.list_states() == ["ready", "ready"]
    assert "prefill" in fleet.run_command("blocks", "list", f"--router={fleet.url}")
    pool, _ = json.loads(fleet.run_command("status", "--json"))["instances"][0]["pools"]
    assert json.loads(fleet.run_command("blocks", "--json", f"--daemon={pool['control']}"))[0]["node"] == "prefill"


def test_neither_a_missing_key_nor_a_wrong_one_nor_the_token_commands_the_router(fleet, stranger):
    for variables in ({}, {"KVFERRY_ADMIN_KEY": "wrong"}, {"KVFERRY_ADMIN_KEY": fleet.token, "KVFERRY_TOKEN": fleet.token}):
        for command in (("blocks", "namespaces"), ("blocks", "erase", "--everything", "--yes"), ("drain", "prefill")):
            assert "key" in run_failing(stranger, *command, f"--router={fleet.url}", **variables)


def test_sidecar_without_a_token_is_not_listed(site, fleet, stranger):
    daemon = ("daemon", "--node=stranger", f"--directory={fleet.directory}", f"--socket-dir={stranger.folder}/s")
    assert "KVFERRY_INSECURE=1" in run_failing(stranger, *daemon)
    stranger.start(*KVFERRY, *daemon, "--pool-bytes=1MiB", env=os.environ | {"KVFERRY_INSECURE": "1"})
    site.wait_for(lambda: "KVFERRY_TOKEN" in stranger.log.read_text())
    assert "node=stranger" not in fleet.head.log.read_text()


def test_every_listening_port_needs_credentials_except_for_inference_health_and_metrics(fleet):
    admin = "admin gRPC: read UNAUTHENTICATED, erase UNAUTHENTICATED"
    assert describe_ports(fleet.head, fleet) == ["HTTP: /health /metrics /v1/models", "HTTPS: /ca", admin, ports.NOTHING]
    for node in fleet.nodes:
        assert describe_ports(node, fleet) == ["data: requires mTLS", ports.NOTHING, ports.NOTHING]
    node = fleet.nodes[0]
    paths = ("/health", "/metrics", "/v1/models", "/admin", "/admin/state.json")
    assert [fetch_status(node, fleet.url + path) for path in paths] == ["200", "200", "200", "200", "401"]
    assert json.loads(node.run("curl", "--silent", "--noproxy", "*", f"{fleet.url}/ready")) == {"ready": True}
    assert fetch_status(node, f"https://{fleet.head.ip}:7001/certificate", "--insecure", "--request", "POST") == "403"


def test_one_variable_opens_a_fleet_and_status_says_so(site, model, fleet):
    head = site.add_host("open")
    environment = os.environ | {"KVFERRY_INSECURE": "1"}
    head.start(*KVFERRY, "router", "--port=8080", f"--directory-listen={head.ip}:7000", env=environment)
    prefill, _ = start_pair(site, model, f"{head.ip}:7000", KVFERRY_INSECURE="1")
    wait_for_handoff(site, head)
    assert "mTLS is off" in head.run(*KVFERRY, "status", check=False)
    assert "gRPC: open" in describe_ports(head, fleet)
    assert describe_ports(prefill, fleet) == ["HTTP: /health /v1/models", "data: open", "gRPC: open"]


def test_two_routers_on_redis_take_one_token(site, model, tmp_path):
    store = site.add_host("redis")
    store.start("redis-server", "--bind", store.ip, "--requirepass", "secret", "--save", "", "--dir", tmp_path)
    heads = [site.add_host(name) for name in ("first", "second")]
    environment = os.environ | {"KVFERRY_STATE_DIR": str(tmp_path / "state")}
    for head in heads:
        head.start(*KVFERRY, "router", "--port=8080", f"--directory=redis://:secret@{store.ip}", env=environment)
    site.wait_for(lambda: all("serving on" in head.log.read_text() for head in heads))
    code = heads[0].run(*KVFERRY, "token", env=environment).partition("@")[0]
    start_pair(site, model, f"redis://:secret@{store.ip}", KVFERRY_TOKEN=f"{code}@{heads[0].ip}:7001,{heads[1].ip}:7001")
    for head in heads:
        wait_for_handoff(site, head)
