"""Real sidecars, a router and the doctor on hosts with awkward routes and names."""

import json
import os
import sys

import pytest

from tests.fakes import mock_engine
from tests.support.sites import PUBLIC, Site

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(400),
    pytest.mark.skipif(os.getuid() != 0, reason="needs namespaces: run make test-net"),
]

KVFERRY = (sys.executable, "-m", "kvferry.cli")
# Starts a sidecar as an engine does. The argument is the address that the engine has chosen for itself.
ENGINE = """
import pathlib, signal, sys
from kvferry.workers.session.managed import ManagedSidecar
from kvferry.workers.session.managed_options import ApiServer, EngineFacts
facts = EngineFacts(sys.argv[1], server=ApiServer("", 8000))
sidecar = ManagedSidecar({"directory": "head:7000"}, pathlib.Path("/run/s"), facts, is_owner=True, is_temporary=False)
signal.pause()
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("site")) as site:
        yield site


@pytest.fixture(scope="module")
def head(site):
    head = site.add_host("head")
    head.joining = site.start_router(head, *KVFERRY, "router", "--port=8080", f"--directory-listen={head.ip}:7000")
    return head


def add_node(site, head, name, **options):
    host = site.add_host(name, **options)
    host.hosts_file.write_text(f"{host.hosts_file.read_text()}{head.ip} head\n")
    return host


def in_container(folder):
    """Return the prefix of a command that has ``folder`` as its /run."""
    folder.mkdir(exist_ok=True)
    return "unshare", "--mount", "sh", "-ec", f'mount --no-mtab --bind {folder} /run; exec "$@"', "sh"


def run_doctor(host, *flags, **variables):
    output = host.run(*KVFERRY, "doctor", "--json", "--pool-bytes=1MiB", *flags, env=os.environ | variables, check=False)
    return {row["what"]: row for row in json.loads(output)["rows"]}


def test_sidecars_of_cloned_hosts_join_on_the_network_of_the_directory(site, head):
    isolated = add_node(site, head, "clone")
    exposed = add_node(site, head, "clone", is_public=True)
    engine_hosts = {isolated: "0.0.0.0", exposed: f"{PUBLIC}.{exposed.ip.rpartition('.')[2]}"}  # noqa: S104
    for host, engine_host in engine_hosts.items():
        host.start(*in_container(host.folder / "run"), sys.executable, "-c", ENGINE, engine_host, env=head.joining)
    site.wait_for(lambda: head.log.read_text().count("node=clone-8000") >= 2)
    assert [host.list_listening_addresses() for host in engine_hosts] == [{isolated.ip}, {exposed.ip}]
    names = {word.partition("@")[0] for word in head.log.read_text().split() if word.startswith("node=clone")}
    assert len(names) == 2
    row = run_doctor(exposed, KVFERRY_SIDECAR='{"directory": "head:7000"}')["sidecar address"]
    assert f"would listen on {exposed.ip}," in row["why"]


@pytest.mark.parametrize("case", ["shared", "spelled", "bridged", "twin"])
def test_containers_with_one_host_name_and_socket_path_hand_off_to_each_other(site, tmp_path, case):
    """They may name the directory differently, have a network each, or even be given one --node."""
    head = site.add_host("head")
    head.joining = site.start_router(head, *KVFERRY, "router", "--port=8080", f"--directory-listen={head.ip}:7000")
    model = mock_engine.write_model(tmp_path / "mock")
    host = add_node(site, head, case)
    for role in ("prefill", "decode"):
        if (case, role) == ("bridged", "decode"):
            host = add_node(site, head, case)
        directory = head.ip if (case, role) == ("spelled", "decode") else "head"
        flags = ("--socket-dir=/run/s", f"--listen={host.ip}:0")
        own_flags = [f"--directory={directory}:7000", "--pool-bytes=4MiB"] + ["--node=twin"] * (case == "twin")
        container = in_container(tmp_path / role)
        host.start(*container, *KVFERRY, "daemon", *flags, *own_flags, env=head.joining)
        worker = (sys.executable, "-m", mock_engine.MODULE, "worker", f"--role={role}", f"--model={model}", "--context=512")
        host.start(*container, *worker, *flags, env=head.joining)
    summary = site.wait_for(lambda: head.post("/v1/completions", model="mock", prompt=[1] * 99, max_tokens=4).get("kvferry"))
    names = {summary[role].partition("@")[0] for role in ("prefill", "decode")}
    assert names == ({"twin"} if case == "twin" else {f"{case}-s", f"{case}-s-2"})
    status = head.run(
        *KVFERRY, "status", "--router=http://127.0.0.1:8080", f"--admin-key-file={head.folder}/state/admin-key", check=False
    )
    assert ("several sidecars are named" in status) == (case == "twin")


def test_each_listener_on_a_name_that_resolves_to_loopback_says_so(site):
    router = site.add_host("head")
    node = add_node(site, router, "node")
    router_flags = ("--host=head", "--directory-listen=head:7000", "--admin-listen=head:7001")
    node_flags = ("--listen=node:0", "--data-listen=node:0", "--metrics-listen=node:9400")
    insecure = os.environ | {"KVFERRY_INSECURE": "1"}
    router.start(*KVFERRY, "router", *router_flags, env=insecure)
    node.start(
        *KVFERRY,
        "daemon",
        *node_flags,
        "--directory=head:7000",
        f"--socket-dir={node.folder}/s",
        "--pool-bytes=1MiB",
        env=insecure,
    )
    site.wait_for(lambda: "admin API on" in router.log.read_text() and "cannot announce" in node.log.read_text())
    for host, flags in ((router, router_flags), (node, node_flags)):
        for flag in flags:
            assert (
                f"127.0.1.1 on this host, so other hosts cannot connect. Give {flag.partition('=')[0]} " in host.log.read_text()
            )

    rows = run_doctor(router, "--host=head", VLLM_HOST_IP=node.ip)
    assert (rows["port 8000"]["state"], rows["port 8000"]["needed"]) == ("missing", False)
    assert (rows["sidecar address"]["state"], rows["sidecar address"]["needed"]) == ("missing", True)
