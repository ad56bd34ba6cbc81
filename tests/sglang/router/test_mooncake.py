"""Our router over SGLang's own transfer backend."""

import pytest

from tests.sglang.support.checks import PROMPTS, generate_all, open_room


@pytest.mark.healthy_fleet
def test_router_serves_a_mooncake_pair_but_kvferry_decode_refuses_a_mooncake_prefill(fleet, servers):
    prefill, decode = (servers.start_instance(mode, mode, backend="mooncake_tcp") for mode in ("prefill", "decode"))
    servers.verify_fleet(prefill, decode)
    router = servers.start_router("router", "--engine=sglang", f"--prefill={prefill.wait().url}", f"--decode={decode.wait().url}")
    assert generate_all(router.wait(), PROMPTS[:8]) == fleet.expected[:8]
    assert "prefill has mooncake, decode has kvferry" in fleet.decode.generate(PROMPTS[2], **open_room(prefill)).text
