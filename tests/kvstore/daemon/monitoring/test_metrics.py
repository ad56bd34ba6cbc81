"""The sidecar's metrics and limit for retention, prefetching and prediction."""

import time

import httpx
import pytest

from kvferry.control import Acquire, Prefetch
from kvferry.node import PredictedHitRatio
from kvferry.proto.codec import api
from tests.kvstore.daemon.conftest import POOL, chain
from tests.workers.conftest import wait_until


@pytest.mark.parametrize(("limit", "num_retained"), [("24h", 6), ("10ms", 0), ("0", 0)])
def test_metrics_report_prefetch_outcomes_retained_blocks_and_the_predicted_hit_ratio(
    start_sidecar, attach, caplog, limit, num_retained
):
    caplog.set_level("INFO")
    worker = attach(start_sidecar(node="n", max_retention=limit, metrics_listen="127.0.0.1:0"))
    url = next(word for word in caplog.text.split() if word.startswith("url=")).removeprefix("url=").strip('"')
    worker.store(chain("kept", 6), retention_seconds=3600)
    for name in ("kept", "kept", "unknown"):
        worker.sidecar.call(api.PREFETCH, Prefetch(chain(name, 6)), POOL)
    for name in ("kept", "unknown"):
        worker.call(api.ACQUIRE, Acquire(f"{name}/prefill", chain(name, 6), 6))
        worker.call(api.RELEASE, f"{name}/prefill")
    assert PredictedHitRatio(2, pytest.approx(0.5, abs=0.05)) in worker.status().predicted_hit_ratios
    time.sleep(0.02)
    expected = {
        f'kvferry_sidecar_retained_blocks{{pool="n.store0"}} {num_retained}.0',
        'kvferry_sidecar_prefetches_total{outcome="cached",pool="n.store0"} 2.0',
        'kvferry_sidecar_prefetches_total{outcome="missed",pool="n.store0"} 1.0',
    }
    assert (
        'kvferry_sidecar_predicted_hit_ratio{pool="n.store0",size_factor="0.25"}'
        in httpx.get(f"{url}/metrics", trust_env=False).text
    )
    wait_until(lambda: expected <= set(httpx.get(f"{url}/metrics", trust_env=False).text.splitlines()))
