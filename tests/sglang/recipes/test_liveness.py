"""A real SGLang fails its health check once a scheduler is hung, as the chart configures it."""

import time

import httpx
import pytest

from tests.sglang.support.servers import ADMIN_KEY, wait_until


def test_health_fails_after_a_deadlock_but_not_during_a_pause(servers):
    arguments = ("--watchdog-timeout=10", "--skip-server-warmup")
    decode = servers.start_instance("hung", "decode", *arguments, pp_size=2, SGLANG_ENABLE_HEALTH_ENDPOINT_GENERATION="0").wait()
    decode.post("/pause_generation", mode="in_place").raise_for_status()
    time.sleep(25)
    assert decode.get("/health").status_code == 200
    decode.post("/continue_generation").raise_for_status()
    # This deadlocks the pipeline stages while they have no batch, so SGLang's own watchdog does not notice.
    with pytest.raises(httpx.ReadTimeout):
        httpx.post(f"{decode.url}/flush_cache", headers={"authorization": f"Bearer {ADMIN_KEY}"}, timeout=2, trust_env=False)
    wait_until(lambda: "the engine is hung" in decode.get("/health").text, "/health fails", 60)
