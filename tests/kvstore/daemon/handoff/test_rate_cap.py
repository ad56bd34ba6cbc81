"""--max-send-rate and the fabric metrics, through real sidecars."""

import logging
import re
import time
import urllib.request

import numpy as np
import pytest
from prometheus_client.parser import text_string_to_metric_families

import kvferry

pytestmark = pytest.mark.slow

SPEC = kvferry.KVSpec("capped", layers=4, heads=2, head_dim=64, dtype="float16")
BLOCKS = list(range(64))
KV = np.random.default_rng(0).random((4, 2, len(BLOCKS), 16, 2, 64)).astype(np.float16)


def scrape(url):
    with urllib.request.urlopen(url, timeout=30) as response:  # noqa: S310
        families = text_string_to_metric_families(response.read().decode())
    return {(s.name.removeprefix("kvferry_sidecar_"), *sorted(s.labels.values())): s.value for f in families for s in f.samples}


def test_all_pools_of_a_sidecar_share_the_send_rate_cap_and_metrics_report_it(caplog):
    caplog.set_level(logging.INFO)
    options = {"path": "tcp", "max_send_rate": "32Mbit", "metrics_listen": "127.0.0.1:0"}
    received = np.zeros_like(KV)
    weights = np.zeros_like(KV)
    with kvferry.Client(SPEC, sidecar=options) as sender, kvferry.Client(SPEC, sidecar={"node": "decode"}) as receiver:
        source = sender.register(KV)
        target = receiver.register(received)
        handle = sender.publish_weights("1", {"w": KV})
        started = time.monotonic()
        source.send("request", len(BLOCKS)).write(BLOCKS)
        incoming = target.receive("request", BLOCKS, source.address)
        receiver.fetch_weights(handle, {"w": weights})
        incoming.result()
        assert 2 * KV.nbytes / (time.monotonic() - started) < 4.2e6  # Load can only lower the rate.
        assert np.array_equal(received, KV)
        assert np.array_equal(weights, KV)

        url = re.search(r"http://127.0.0.1:\d+", caplog.text)[0] + "/metrics"
        wanted = [("tcp_events_total", "decode", "sent_packets"), ("send_throttled_seconds_total",)]
        while not all(map((metrics := scrape(url)).get, wanted)):
            assert time.monotonic() < started + 60
            time.sleep(0.2)
        assert metrics["max_send_bytes_per_second",] == 4e6
