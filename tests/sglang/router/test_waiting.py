"""Requests wait when there is nowhere better to go: during a long step, and while a weight update rolls through."""

from concurrent.futures import ThreadPoolExecutor

from tests.sglang.support.checks import PROMPTS, assert_idle, count_sent_bytes, read_tokens
from tests.sglang.support.servers import wait_until


def test_requests_outlast_a_long_step_of_the_only_prefill_instance(fleet, servers):
    urls = f"--prefill={fleet.prefill.url}", f"--decode={fleet.decode.url}"
    router = servers.start_router("impatient", "--engine=sglang", *urls, "--stall-timeout=4").wait()
    sent = count_sent_bytes(fleet.prefill)
    fleet.prefill.post("/slow_down", forward_sleep_time=15).raise_for_status()
    with ThreadPoolExecutor() as pool:
        try:
            first = pool.submit(router.generate, PROMPTS[4])
            wait_until(lambda: router.get("/ready").status_code == 503 or first.done(), "the instance looks hung")
            second = pool.submit(router.generate, PROMPTS[3])
        finally:
            fleet.prefill.post("/slow_down", forward_sleep_time=None)
    assert [read_tokens(each.result()) for each in (first, second)] == [fleet.expected[4], fleet.expected[3]]
    assert count_sent_bytes(fleet.prefill) > sent
    router.kill()
    assert_idle(fleet.prefill, fleet.decode)


def test_readiness_explains_unversioned_weights_and_requests_wait_until_a_version_is_set(fleet, model):
    instances = (fleet.prefill, fleet.decode)
    sent = count_sent_bytes(fleet.prefill)
    with ThreadPoolExecutor() as pool:
        try:
            for instance in instances:
                instance.post("/update_weights_from_disk", model_path=str(model)).raise_for_status()
            wait_until(lambda: fleet.router.get("/ready").status_code == 503, "the router is not ready", 30)
            assert "unidentified" in fleet.router.get("/ready").json()["why"]
            waiting = pool.submit(fleet.router.generate, PROMPTS[4])
            fleet.prefill.post("/update_weight_version", new_version="rolled").raise_for_status()
            wait_until(lambda: fleet.router.get("/ready").json()["prefill"][fleet.prefill.url], "one side has its version")
        finally:
            for instance in instances:
                instance.post("/update_weight_version", new_version="rolled").raise_for_status()
    assert read_tokens(waiting.result()) == fleet.expected[4]
    assert count_sent_bytes(fleet.prefill) > sent
    fleet.router.wait()
