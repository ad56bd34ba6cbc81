"""The listeners that ``kvferry init`` and the images choose, on networks with IPv4, IPv6 or both."""

import json
import os
import re
import sys

import pytest

from tests.support.daemons import ROOT
from tests.support.sites import Site

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(400),
    pytest.mark.skipif(os.getuid() != 0, reason="needs namespaces: run make test-net"),
    pytest.mark.parametrize("versions", [(4,), (6,), (4, 6)], ids=["IPv4", "IPv6", "both"]),
]

KVFERRY = (sys.executable, "-m", "kvferry.cli")
CONNECT = "import socket, sys; [socket.create_connection((host, int(sys.argv[1])), 30) for host in sys.argv[2:]]"


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as site:
        yield site


@pytest.fixture
def hosts(site, versions):
    """The hosts ``head`` and ``node``, which know each other by name."""
    hosts = {name: site.add_host(name, versions=versions) for name in ("head", "node")}
    lines = [f"{address} {name}\n" for name, host in hosts.items() for address in host.addresses]
    for host in hosts.values():
        host.hosts_file.write_text("".join(["127.0.0.1 localhost\n", *lines]))
        if 6 not in versions:
            host.run("sh", "-ec", "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6")
    return hosts.values()


def test_scripts_of_init_form_a_fleet(site, hosts, versions, tmp_path):
    head, node = hosts
    fleet = tmp_path / "fleet"
    head.run(*KVFERRY, "init", fleet, "--router=head")
    head.start(fleet / "router/run", *KVFERRY, "router")
    sizes = "--pool-bytes=1MiB", "--store-bytes=0"
    node.start(fleet / "engine/run", *KVFERRY, "daemon", "--node=n", f"--socket-dir={node.folder}/s", *sizes)
    site.wait_for(lambda: "node=n@" in head.log.read_text())
    node.run(sys.executable, "-c", CONNECT, "8080", *head.addresses)
    status = json.loads(node.run(fleet / "admin/run", *KVFERRY, "status", "--json", check=False))
    assert [(each["name"], each["state"]) for each in status["instances"]] == [("n", "no_engine")]

    def complete(command):
        return node.run(fleet / "engine/run", "echo", *command.split()).strip().removeprefix(command)

    for command in ("vllm serve m", "python -m sglang.launch_server --config sglang-decode.yaml"):
        assert complete(command) == ("" if 4 in versions else " --host ::")
    assert complete("vllm serve m --host node") == complete("vllm serve m --host=node") == complete("kvferry doctor") == ""


def test_entry_points_of_the_images_are_reachable(site, hosts):
    head, node = hosts
    found = re.findall(r'^ENTRYPOINT (\["kvferry", .*\])$', (ROOT / "docker/Dockerfile").read_text(), re.MULTILINE)
    commands = {words[1]: words[1:] for words in map(json.loads, found)}
    joining = site.start_router(head, *KVFERRY, *commands["router"], "--directory-listen=0.0.0.0:7000")
    flags = ("--advertise=node", "--data-advertise=node", "--directory=head:7000", "--metrics-listen=[::]:9410")
    node.start(
        *KVFERRY, *commands["daemon"], *flags, "--node=n", f"--socket-dir={node.folder}/s", "--pool-bytes=1MiB", env=joining
    )
    site.wait_for(lambda: "node=n@" in head.log.read_text())
    node.run(sys.executable, "-c", CONNECT, "8000", *head.addresses)
    head.run(sys.executable, "-c", CONNECT, "8000", "127.0.0.1")  # The image's health check.
    for port in ("7100", "7200", "9410"):
        head.run(sys.executable, "-c", CONNECT, port, *node.addresses)
