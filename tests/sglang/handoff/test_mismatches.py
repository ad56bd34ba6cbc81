"""Configurations that the backend refuses."""

from tests.sglang.support.checks import PROMPTS, Pair, assert_idle
from tests.sglang.support.servers import wait_until
from tests.support.tiny_models import tiny_llama


def test_other_checkpoint_of_the_same_shape_is_refused(fleet, servers, tmp_path):
    decode = servers.start_instance("other", "decode", f"--model-path={tiny_llama(tmp_path, seed=1)}").wait()
    response = Pair(fleet.prefill, decode).generate(PROMPTS[4])
    assert response.status_code == 500
    assert "revision" in response.text
    assert_idle(fleet.prefill, decode)


def test_unsupported_option_stops_the_server(servers):
    server = servers.start_instance("unsupported", "prefill", "--enable-pd-role-switch")
    assert server.process.wait(600) != 0
    assert "the kvferry transfer backend does not support --enable-pd-role-switch" in server.log.read_text()


def test_request_is_refused_with_the_cause_if_the_only_decode_instance_left_has_another_page_size(servers):
    router = servers.start_router("router", "--idle-timeout=20")  # A request that waits gets 504.
    prefill, matching = (servers.start_instance(mode, mode, router=router) for mode in ("prefill", "decode"))
    other = servers.start_instance("large-pages", "decode", "--page-size=32", router=router)
    for server in (prefill, matching, other, router):
        server.wait()
    wait_until(lambda: sum(router.get("/ready").json()["decode"].values()) == 2, "both decode instances are ready")
    assert router.generate(PROMPTS[4]).status_code == 200
    matching.kill()
    responses = [router.generate(PROMPTS[4])]
    matching.sidecar.kill()
    wait_until(lambda: matching.url not in router.get("/ready").json()["decode"], "the directory drops the instance")
    responses.append(router.generate(PROMPTS[4]))
    assert [(each.status_code, "page_size: 16 here, 32 there" in each.text) for each in responses] == [(503, True)] * 2
