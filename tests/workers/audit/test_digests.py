"""Digests and their comparison, over drawn shardings and damage. The oracle is the bytes themselves."""

import json
import random
from collections import deque
from dataclasses import replace
from itertools import product

import numpy as np
import pytest
import torch

from kvferry.common.protocol.audits import VERSION, Action, Engine, Order, Sketch, join_replies
from kvferry.common.protocol.copies import compare_copy
from kvferry.common.protocol.page_digests import Digests
from kvferry.common.protocol.sketches import Outcome
from kvferry.workers.audit import jobs
from kvferry.workers.audit.digests import Rows
from kvferry.workers.audit.projection import choose_blocks
from kvferry.workers.audit.replies import Reply, take_records

CPU = torch.device("cpu")
COLLECT = Order(Action.COLLECT, "id", VERSION)
HEADER = Sketch(Engine(16, 2048, 1 << 20, 1000))


def draw(seed, num_tokens=100, head_bytes=16):
    """Return the bytes of four layers with two heads."""
    return np.random.default_rng(seed).integers(0, 256, (4, num_tokens, 2, head_bytes), np.uint8)


def describe_layer(layer, data, first_head=0, **options):
    def read(start, stop):
        return torch.from_numpy(data[start:stop])

    num_tokens, num_heads, head_bytes = data.shape
    name = f"layer {8 + layer}"
    return Rows("attention", name, ("keys", "values"), first_head, num_heads, range(num_tokens), head_bytes, read, **options)


def collect(kv, tp=1, pp=1, dcp=1, by_rank=None, **fields):
    """Return the sketch as the router receives it. ``by_rank`` has the KV of ranks whose replica differs."""
    records = deque()
    for rank, (stage, tp_rank, shard) in enumerate(product(range(pp), range(tp), range(dcp))):
        first_head = tp_rank * 2 // tp
        own = (by_rank or {}).get(rank, kv)[:, :, first_head : first_head + max(1, 2 // tp)].copy()
        own[:, np.arange(kv.shape[1]) % dcp != shard] = 0
        job = jobs.Job(rank, CPU)
        job.digest(describe_layer(layer, own[layer], first_head, shard=shard) for layer in np.array_split(range(4), pp)[stage])
        while not job.is_done:
            jobs.advance([job])
        records += job.records
    reply = Reply(list(range(kv.shape[1])))
    replies = []
    while not replies or "has_more" in replies[-1]:
        replies.append(reply.encode(COLLECT, replace(HEADER, **fields), take_records(records, COLLECT), bool(records)))
    return join_replies(json.loads(json.dumps(replies)))


def load(kv, start, stop, source="hand-off", **options):
    return collect(kv, num_cached=start, num_loaded=stop - start, source=source, **options)


def damage(kv, kind, layer, token, head, rng):
    row = kv[layer, token, head]
    if kind == "bit":
        row[rng.randrange(len(row))] ^= 1 << rng.randrange(8)
    elif kind == "signs":  # The highest bits of two words cancel in a plain sum.
        row[[3, 7]] ^= 0x80
    elif kind == "tensors":
        row[:] = np.roll(row, len(row) // 2)
    else:
        other = kv[layer + (kind == "layers"), token + (kind == "tokens"), head ^ (kind == "heads")]
        saved = other.copy()
        other[:] = row
        row[:] = saved


@pytest.mark.parametrize("seed", range(18))
def test_kv_digests_detect_corruption_in_exactly_the_loaded_tokens(seed):
    rng = random.Random(seed)
    num_tokens = 17_000 if seed == 0 else rng.choice([3, 17, 100, 1500])
    sent = draw(seed, num_tokens, rng.choice([10, 16, 66]))
    start = rng.randrange(num_tokens - 2)
    stop = num_tokens - rng.randrange(2)
    received = draw(100 + seed, num_tokens, sent.shape[-1])
    received[:, start:stop] = sent[:, start:stop]
    ours, theirs = ({"tp": rng.choice([1, 2, 4]), "pp": rng.choice([1, 2, 3]), "dcp": rng.choice([1, 2])} for _ in range(2))
    sources = [collect(sent, **theirs)]
    healthy = compare_copy(load(received, start, stop, **ours), sources)
    assert (healthy.outcome, healthy.num_tokens, healthy.groups) == (Outcome.RIGHT, stop - start, ("attention",))

    layer = rng.randrange(3)
    token = rng.choice([start, stop - 2, rng.randrange(start, stop - 1)])
    damage(received, ("bit", "signs", "tensors", "layers", "tokens", "heads")[seed % 6], layer, token, rng.randrange(2), rng)
    verdict = compare_copy(load(received, start, stop, **ours), sources)
    assert (verdict.outcome, verdict.reason) == (Outcome.WRONG, f"attention: token {token} differs from its source")
    assert verdict.first.part.layer in (f"layer {8 + layer}", token - start < 64 and "a layer of attention")


def test_every_bit_of_a_kv_row_affects_its_digest():
    zeros = np.zeros((4, 128, 2, 16), np.uint8)
    flipped = zeros.copy()
    flipped[2, :, 1] = np.packbits(np.eye(128, dtype=bool), axis=1)
    assert (collect(flipped).digests[0].by_row != collect(zeros).digests[0].by_row)[:, 1].all()


@pytest.mark.parametrize("rank", range(8))
def test_audit_locates_corruption_on_any_rank_that_holds_a_replica_of_a_kv_head(rank):
    damaged = draw(0)
    damaged[1::2, 40, :, 12] ^= 1
    page = compare_copy(load(draw(0), 0, 100, tp=4, pp=2, by_rank={rank: damaged}), [collect(draw(0))]).first
    assert (page.part.rank, page.part.layer, page.part.tensor, page.block) == (rank, f"layer {9 + rank // 4 * 2}", "values", 2)


def test_kv_whose_layers_come_from_different_replicas_of_a_head_is_not_reported_as_corrupt():
    sources = [collect(draw(0, 1), tp=4, by_rank={1: draw(1, 1)})]
    mixed = draw(0, 1)
    mixed[2:, :, 0] = draw(1, 1)[2:, :, 0]
    assert compare_copy(load(mixed, 0, 1), sources).outcome is Outcome.UNTESTED
    mixed[3, 0, 0, 0] ^= 1
    assert compare_copy(load(mixed, 0, 1), sources).outcome is Outcome.WRONG


def test_audit_reports_transferred_kv_as_corrupt_only_if_it_knows_which_original_to_compare_with():
    copy = load(draw(0), 0, 96, "store")
    first = collect(draw(0))
    other = collect(draw(1))
    assert compare_copy(copy, [other]).outcome is Outcome.WRONG
    assert compare_copy(copy, [other, copy]).outcome is Outcome.WRONG  # An earlier reader has seen the same damage.
    assert compare_copy(copy, [other, first]).outcome is Outcome.RIGHT
    for change in ({"is_repeated": True}, {"num_cached": 96}, {"tokens": (7,) * 100}, {"digests": ()}):
        assert compare_copy(copy, [replace(other, **change)]).outcome is Outcome.UNTESTED
    for unknown in (replace(first, digests=()), replace(HEADER, obstacle="aborted")):
        assert compare_copy(copy, [other, unknown]).outcome is Outcome.UNTESTED
    retried = load(draw(0), 0, 100, transfer_id="second")
    assert compare_copy(retried, [replace(other, transfer_id="first")]).outcome is Outcome.UNTESTED


def test_partial_kv_comparison_reports_what_it_did_not_compare():
    verdict = compare_copy(load(draw(0), 16, 96, "store"), [collect(draw(0)[:, :64])])
    assert (verdict.outcome, verdict.num_tokens, verdict.gaps) == (Outcome.UNTESTED, 48, ("attention (32 of 80 tokens)",))


def test_audit_compares_the_first_token_only_if_decode_received_it_from_prefill():
    source = collect(draw(0), output_tokens=(5,))
    copy = load(draw(0), 0, 100, output_tokens=(6,))
    assert compare_copy(copy, [source]).outcome is Outcome.RIGHT
    verdict = compare_copy(replace(copy, is_first_token_received=True), [source])
    assert (verdict.outcome, verdict.wrong_token) == (Outcome.WRONG, (5, 6))


@pytest.mark.parametrize("change", [{"edges": [5, 5]}, {"row_tokens": 0}, {"names": []}, {"by_row": "AAAA"}, {"by_layer": "?"}])
def test_malformed_digests_are_refused(change):
    with pytest.raises(ValueError, match=r"digests need|buffer size|base64"):
        Digests.decode(collect(draw(0)).digests[0].encode() | change)


def test_audit_reads_a_bounded_amount_of_kv_per_engine_step_and_does_not_wait_for_device_copies(monkeypatch):
    monkeypatch.setattr(jobs.Download, "is_ready", False)
    layer = describe_layer(0, np.zeros((8192, 1, 512), np.uint8))
    counts = []

    def read(start, stop):
        counts[-1] += stop - start
        return layer.read(start, stop)

    running = [jobs.Job(0, CPU) for _ in range(3)]
    for job in running:
        job.digest([replace(layer, read=read)])
    for _ in range(30):
        counts.append(0)
        jobs.advance(running)
    assert (sum(counts), max(counts)) == (3 * 8192, 2048)
    assert not any(job.records or job.is_done for job in running)


def test_failed_kv_read_ends_the_audit_with_a_reason_instead_of_raising():
    job = jobs.Job(3, CPU)
    job.digest([replace(describe_layer(0, draw(0)[0]), read=lambda *_: torch.empty(-1))])
    jobs.advance([job])
    assert (job.is_done, job.obstacle) == (True, "rank 3 could not sketch the KV: RuntimeError")


@pytest.mark.parametrize("seed", [0, 1, 2**32 - 1])
def test_audit_samples_the_same_blocks_as_engines_of_earlier_releases(seed):
    rng = random.Random(seed)
    middle = sorted(range(19, 4984), key=lambda _: rng.random())[:224]
    assert list(choose_blocks(range(3, 5000), seed)[16:-16]) == sorted(middle)
