"""The sidecar's metrics and limit for retention and prefetching."""

import time

import httpx
import pytest

from kvferry.control import Prefetch
from kvferry.proto.codec import api
from tests.client.conftest import wait_until
from tests.store.conftest import POOL, chain


@pytest.mark.parametrize(("limit", "num_retained"), [("24h", 6), ("10ms", 0), ("0", 0)])
def test_metrics_count_prefetches_and_retention_within_its_limit(start_sidecar, attach, caplog, limit, num_retained):
    caplog.set_level("INFO")
    worker = attach(start_sidecar(node="n", max_retention=limit, metrics_listen="127.0.0.1:0"))
    url = next(word for word in caplog.text.split() if word.startswith("url=")).removeprefix("url=").strip('"')
    worker.store(chain("kept", 6), retention_seconds=3600)
    for name in ("kept", "kept", "unknown"):
        worker.sidecar.call(api.PREFETCH, Prefetch(chain(name, 6)), POOL)
    time.sleep(0.02)
    expected = {
        f'kvferry_sidecar_retained_blocks{{pool="n.store0"}} {num_retained}.0',
        'kvferry_sidecar_prefetches_total{outcome="cached",pool="n.store0"} 2.0',
        'kvferry_sidecar_prefetches_total{outcome="missed",pool="n.store0"} 1.0',
    }
    wait_until(lambda: expected <= set(httpx.get(f"{url}/metrics", trust_env=False).text.splitlines()))
