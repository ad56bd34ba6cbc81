"""The router keeps a conversation on one DP rank of a real SGLang prefill instance."""

import json
import random

import pytest

from tests.sglang.checks import read_tokens
from tests.sglang.servers import ADMIN_KEY, PAGE_SIZE, ports, wait_until
from tests.tiny_models import VOCAB_SIZE

pytestmark = [pytest.mark.slow, pytest.mark.extended]

TURN = 4 * PAGE_SIZE


def test_conversations_stay_on_their_ranks(servers):
    router, options = servers.start_router("router", f"--admin-key={ADMIN_KEY}"), {"SGLANG_CPU_OMP_THREADS_BIND": "0|1"}
    events = json.dumps({"publisher": "zmq", "endpoint": f"tcp://*:{next(ports)}"})
    next(ports)  # The second rank publishes on the next port.
    prefill = servers.start_instance(
        "prefill", "prefill", "--dp-size=2", f"--kv-events-config={events}", router=router, **options
    )
    decode = servers.start_instance("decode", "decode", "--dp-size=2", router=router, **options)
    for server in (prefill, decode, router):
        server.wait()
    rng, decode_ranks = random.Random(0), set()

    def count_cached(prompt, **fields):
        """Return the prompt's hit on the prefill instance, and the tokens that it generates."""
        response = router.generate([prompt], **fields)
        decode_ranks.add(response.json()[0]["meta_info"]["dp_rank"])
        return response.json()[0]["meta_info"]["cached_tokens"], read_tokens(response)

    conversations = [[] for _ in range(3)]  # An odd number, so that taking turns would change ranks.
    for turn in range(3):
        for prompt in conversations:
            prompt.extend(rng.randrange(VOCAB_SIZE) for _ in range(TURN))
            assert count_cached(prompt)[0] == turn * TURN
    assert decode_ranks == {0, 1}
    homes = []
    for prompt in conversations:
        (first, tokens), (second, same_tokens) = (count_cached([*prompt, 1], routed_dp_rank=rank) for rank in range(2))
        assert (sorted((first, second)), tokens) == ([0, 3 * TURN], same_tokens)
        homes.append(first > 0)
    assert set(homes) == {True, False}

    def are_found():
        responses = (router.post("/admin/api/LocatePrefix", prefix={"token_ids": prompt}) for prompt in conversations)
        return all(each.json()["matches"] for each in responses)

    wait_until(are_found, "the router has the events of both ranks", 10)
