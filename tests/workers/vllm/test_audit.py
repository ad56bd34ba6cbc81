"""vLLM's side of the audit, in what its simulation does not have: states under speculation, and released routers."""

import pytest
import torch

from kvferry.common.protocol.audits import KEY_VARIABLE, Sketch, join_replies
from kvferry.common.protocol.copies import compare_copy
from kvferry.common.protocol.sketches import Outcome
from tests.fakes.audited_engine import AuditedEngine, FullAttentionSpec, MambaSpec
from tests.fakes.sketch_errors import measure_max_error

NUM_DRAFTS = 2
CONV = (3 + NUM_DRAFTS, 24)
CONV_SIZE = CONV[0] * CONV[1]
STATES = MambaSpec(block_size=16, shapes=(CONV, (2, 4, 4)), dtypes=(torch.float32,) * 2)
PROMPT = list(range(31))


@pytest.fixture(autouse=True)
def _set_key(monkeypatch):
    monkeypatch.setenv(KEY_VARIABLE, "key")


def draw(seed, *shape):
    return torch.randn(shape or (8, 1, 1, CONV_SIZE + 32), generator=torch.Generator().manual_seed(seed))


def serve_states(cache, tokens, table, **options):
    engine = AuditedEngine([(STATES, [cache.view(torch.uint8)])], num_drafts=NUM_DRAFTS)
    engine.serve(tokens, [table], **options)
    cache.zero_()  # The request goes on, and overwrites its state.
    return engine.collect()


@pytest.mark.parametrize(("damaged", "tensor"), [(None, None), (0, "state 0"), (-1, "state 1")])
def test_received_recurrent_state_is_audited_before_a_speculative_step_overwrites_it(damaged, tensor):
    received = draw(1)
    received[5] = draw(0)[2]
    if tensor:
        received.view(torch.int32)[5, 0, 0, damaged] ^= 1
    copy = serve_states(received, PROMPT, [0, 5, 6, 7], num_loaded=30, num_drafts=NUM_DRAFTS, forward=received.neg_)
    verdict = compare_copy(copy, [serve_states(draw(0), PROMPT[:30], [0, 2])])
    assert verdict.outcome is (Outcome.WRONG if tensor else Outcome.RIGHT)
    assert (verdict.first and verdict.first.part.tensor) == tensor


def test_audit_summary_of_a_recurrent_state_is_the_same_with_and_without_speculation():
    """The drafts reach into the next block, so vLLM moves the running state there."""
    drafted = draw(1)
    drafted[6] = draw(0)[2]
    drafted[6, 0, 0, 3 * CONV[1] : CONV_SIZE] = 9
    served = serve_states(drafted, PROMPT, [0, 5, 6, 7], num_loaded=30, num_drafts=NUM_DRAFTS)
    assert [part.tensor for part in served.parts] == ["state 0", "state 1"]
    assert measure_max_error(served.parts, serve_states(draw(0), PROMPT, [0, 2]).parts) == 0


def start_dense(**options):
    engine = AuditedEngine([(FullAttentionSpec(block_size=16), list(draw(0, 20, 4, 2, 16, 8)))])
    engine.serve(PROMPT, [[3, 1]], **options)
    return engine


def test_router_of_an_earlier_release_gets_the_whole_audit_result_in_one_reply():
    reply = start_dense(version=1).reply(version=1)
    sketch = Sketch.decode(reply)
    assert (len(sketch.parts), sketch.tokens, sketch.digests) == (40, tuple(PROMPT), ())
    assert measure_max_error(sketch.parts, start_dense().collect().parts) == 0

    released = ("engine", "obstacle", "tokens", "weights", "num_cached", "num_loaded", "source", "wait_seconds", "parts")
    assert len(join_replies([{name: reply[name] for name in released}]).parts) == 40


def test_audited_blocks_stay_reserved_until_they_are_read_or_the_prefix_cache_is_reset():
    engine = start_dense()
    assert [block.ref_cnt for block in engine.pool.blocks] == [0, 1, 0, 1]
    assert engine.pool.reset_prefix_cache()
    engine.step()
    assert not engine.rank.tasks
    assert not engine.scheduler.is_busy
    assert "was reset" in engine.collect().obstacle


def test_audit_digests_of_known_kv_equal_their_recorded_values():
    engine = AuditedEngine([(FullAttentionSpec(block_size=16), [torch.arange(256.0).view(2, 1, 16, 8)])])
    engine.serve([1, 2], [[1]])
    assert engine.collect().digests[0].by_row.tolist() == [[235072458], [4117516295]]
