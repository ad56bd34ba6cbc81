"""Configurations that the backend refuses."""

from tests.sglang.checks import PROMPTS, Pair, assert_idle
from tests.tiny_models import tiny_llama


def test_other_checkpoint_of_the_same_shape_is_refused(fleet, servers, tmp_path):
    decode = servers.start_instance("other", "decode", f"--model-path={tiny_llama(tmp_path, seed=1)}").wait()
    response = Pair(fleet.prefill, decode).generate(PROMPTS[4])
    assert response.status_code == 500
    assert "revision" in response.text
    assert_idle(fleet.prefill, decode)


def test_unsupported_option_stops_the_server(servers):
    server = servers.start_instance("unsupported", "prefill", "--disaggregation-enable-kv-checksum")
    assert server.process.wait(600) != 0
    assert "the kvferry transfer backend does not support --disaggregation-enable-kv-checksum" in server.log.read_text()
