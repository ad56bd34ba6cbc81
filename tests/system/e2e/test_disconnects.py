"""A client that leaves frees everything on both sides within a second."""

from __future__ import annotations

import json
import socket
import time
from functools import partial
from urllib.parse import urlsplit

import pytest

from tests.system.e2e.cluster_process import ClusterProcess, wait_until

pytestmark = pytest.mark.e2e

TRIES = 5
PATIENCE = 30.0


@pytest.mark.parametrize("stream", [True, False], ids=["stream", "whole"])
@pytest.mark.parametrize("when", ["prefill", "decode"])
def test_prefill_and_decode_free_their_blocks_within_a_second_of_a_client_disconnect(
    shared_cluster: ClusterProcess, when: str, stream: bool
) -> None:
    """Others on the machine can make it longer but not shorter: the quickest try counts."""
    cluster = shared_cluster
    prompt = [5, 11, 2] * (4000 if when == "prefill" else 20)
    took: list[float] = []
    for number in range(TRIES):
        under_way = partial(_under_way, cluster, cluster.read_health()["decode-0"]["num_steps"])
        with _send(cluster, prompt, stream, f"{when}-{stream}-{number}") as connection:
            wait_until(
                lambda under_way=under_way: under_way() in (when, "decode"), PATIENCE, f"{when} under way: {cluster.state()}"
            )
            in_time = under_way() == when
            connection.close()
        left = time.monotonic()
        wait_until(lambda: cluster.held_blocks() == 0, PATIENCE, f"blocks free: {cluster.state()}")
        if in_time:
            took.append(time.monotonic() - left)
        wait_until(lambda: cluster.state()["requests_running"] == 0, PATIENCE, "no request is running")
        if took and took[-1] < 1.0:
            return
    raise AssertionError(f"seconds until all was free: {took}")


def _under_way(cluster: ClusterProcess, num_decode_steps: int) -> str | None:
    """Prefill while that instance holds blocks; else decode, once its instance has run more than ``num_decode_steps``."""
    health = cluster.read_health()
    if health["prefill-0"]["usage"]:
        return "prefill"
    return "decode" if health["decode-0"]["num_steps"] > num_decode_steps else None


def _send(cluster: ClusterProcess, prompt: list[int], stream: bool, namespace: str) -> socket.socket:
    """A raw connection with the request sent, so that leaving is one close."""
    body = {"model": cluster.model, "prompt": prompt, "max_tokens": 16000 - len(prompt), "ignore_eos": True, "stream": stream}
    data = json.dumps(body).encode()
    where = urlsplit(cluster.url)
    assert where.hostname is not None
    connection = socket.create_connection((where.hostname, where.port or 80))
    head = (
        f"POST /v1/completions HTTP/1.1\r\nhost: {where.netloc}\r\ncontent-type: application/json\r\n"
        f"x-kvferry-namespace: {namespace}\r\ncontent-length: {len(data)}\r\n\r\n"
    )
    connection.sendall(head.encode() + data)
    return connection
