"""The suites of all paths, over RDMA: between two hosts, and within one."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.rdma.hosts import Host

SUITE = ["-m", "pytest", "-q", "-p", "no:cacheprovider", "--color=no", "-k", "rdma", "--timeout=600"]
TRANSPORTS = "tests/transfer/transports/test_transports.py"
HANDOFFS = "tests/transfer/test_transfer_paths.py"


def passes(process: subprocess.Popen[str]) -> None:
    output, _ = process.communicate()
    assert process.returncode == 0, output
    assert " passed" in output


@pytest.mark.timeout(600)
def test_rdma_passes_the_transport_suite_between_two_hosts_and_the_handoff_suite_within_one(hosts: tuple[Host, Host]) -> None:
    a, b = hosts
    passes(a.start(sys.executable, *SUITE, "-m", "not extended", f"--far-host={b.name}={b.ipv4}", TRANSPORTS, HANDOFFS))


def test_rdma_passes_the_transport_suite_over_ipv6(hosts: tuple[Host, Host]) -> None:
    """The address family affects how rails connect, carry data and fail, but not how batches are checked."""
    a, b = hosts
    selection = "rdma and (base_offsets or many_extents or control_message_arrives or closing_a_link or peer_that_is_lost)"
    passes(a.start(sys.executable, *SUITE, "-k", selection, f"--far-host={b.name}=[{b.ipv6}]", TRANSPORTS))


@pytest.mark.extended
@pytest.mark.timeout(900)
def test_disaggregated_serving_over_rdma_generates_the_same_tokens_as_a_single_model() -> None:
    """Router, daemons and workers with a real model. Its device is that of this network namespace, by loopback."""
    python = os.environ.get("KVFERRY_ENGINE_PYTHON") or sys.executable
    suite = [python, *SUITE, "tests/system/e2e/test_split_equals_undivided.py"]
    passes(subprocess.Popen(suite, stdout=subprocess.PIPE, text=True))
