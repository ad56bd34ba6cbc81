"""A first token never harms a hand-off, whatever a peer sends and whichever release its sidecars have."""

import contextlib

import msgspec
import numpy as np
import pytest

from kvferry.workers.vllm.first_token.messages import NO_TOKEN, Sampled, decode, encode
from tests.support import released
from tests.support.daemons import Daemon, directory_server
from tests.workers.vllm.handoff.device_ranks import DeviceRank

SOURCE = [3, 9, 4, 5]
TARGET = [20, 11, 12, 7]


def test_first_token_from_prefill_is_accepted_only_if_it_is_in_the_vocabulary():
    assert decode(msgspec.msgpack.encode({"token": 9, "settings": "s", "of a later release": 1}), 10) == Sampled(9, "s")
    invalid = [NO_TOKEN, b"\xc1", encode(Sampled(1, "~")).replace(b"~", b"\xff"), encode(Sampled(1, "s"))[:-1]]
    invalid += [encode(Sampled(token, "s")) for token in (-1, 10, True, 1.0, "1")]
    assert [each for each in invalid if decode(each, 10)] == []


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.parametrize("commit", released.COMMITS)
async def test_handoff_with_a_first_token_delivers_its_kv_through_sidecars_of_an_earlier_release(tmp_path, commit):
    socket = tmp_path / "directory.sock"
    async with directory_server(socket) as directory, contextlib.AsyncExitStack() as stack:
        ranks = []
        within = released.check_out(tmp_path / "released", commit)
        for name in ("one", "other"):
            sidecar = Daemon(name, tmp_path, f"unix:{socket}", "--path=tcp", pool_bytes=1 << 20, within=within)
            stack.push_async_callback(sidecar.close)
            await sidecar.ready(directory)
            ranks.append(await stack.enter_async_context(DeviceRank(sidecar)))
        for name, (p, d) in (("forward", ranks), ("back", ranks[::-1])):
            p.agent.send_first_tokens()
            p.prefill(name, SOURCE)
            d.load(name, TARGET, p, num_cached=1, early=True)
            p.token_senders[name](b"token")
            await d.until_received(name)
            assert np.array_equal(d.kv[:, TARGET[1:]], p.kv[:, SOURCE[1:]])
            assert d.first_tokens in ({}, {name: b"token"})
            await p.until_free()
