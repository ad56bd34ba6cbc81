"""Damages hand-offs between real sidecars, on whichever path they take, and requires that the audit locates each fault."""

import asyncio
import itertools
import os
from random import Random
from typing import NamedTuple
from unittest import mock

import numpy as np
import torch

from kvferry.common.protocol.audits import HANDOFF, KEY_VARIABLE
from kvferry.common.protocol.copies import compare_copy
from kvferry.common.protocol.sketches import Outcome
from kvferry.router.audit.auditor import Audit, Auditor, Served
from tests.fakes.audited_engine import AuditedEngine, FullAttentionSpec
from tests.workers.handoff.direct.rdma_ranks import BLOCK_TOKENS, NUM_HEADS, NUM_LAYERS, SOURCE, TARGET, start

_KINDS = ("bit", "bytes", "zeros", "token", "head", "block")
_NUM_TOKENS = len(SOURCE) * BLOCK_TOKENS
_NUM_LOADED = _NUM_TOKENS - 1


class Fault(NamedTuple):
    """Damage to one row of a hand-off. If it ``is_sent``, the path carries it, and the checksums are valid."""

    kind: str
    is_sent: bool
    layer: int
    tensor: int
    token: int
    head: int

    def apply(self, rank, table, random):
        tensor = rank.kv[self.layer][self.tensor]
        block, offset = divmod(self.token, BLOCK_TOKENS)
        page = tensor[table[block]]
        row = page[offset, self.head].view(np.uint8)
        first = random.randrange(len(row))
        if self.kind == "bit":
            row[first] ^= 1 << random.randrange(8)
        elif self.kind == "bytes":
            row[first : random.randint(first + 1, len(row))] ^= random.randrange(1, 256)
        elif self.kind == "zeros":
            row[:] = 0
        elif self.kind == "token":
            page[offset, self.head] = page[offset - 1, self.head]
        elif self.kind == "head":
            page[offset, self.head] = page[offset, self.head - 1]
        else:
            page[:, self.head] = tensor[table[block - 1]][:, self.head]


def check_audits(sender, receiver, path, seed):
    """Audit a healthy hand-off, and then one with each kind of damage on each side. All must take ``path``."""
    random = Random(f"{seed} {path}")
    faults = [None]
    for kind, is_sent in itertools.product(_KINDS, (True, False)):
        place = map(random.randrange, (NUM_LAYERS, 2, _NUM_LOADED, NUM_HEADS))
        faults.append(Fault(kind, is_sent, *place))
    for fault in faults:
        sender.fill()
        source = _sketch(sender, SOURCE)
        if fault and fault.is_sent:
            fault.apply(sender, SOURCE, random)
        (send,), (load,) = start([sender], [receiver])
        assert {report.path for report in load.result()} == {path}
        send.result()
        if fault and not fault.is_sent:
            fault.apply(receiver, TARGET, random)
        _judge(source, _sketch(receiver, TARGET, num_loaded=_NUM_LOADED), fault)


def _sketch(rank, table, **options):
    """Return vLLM's sketch of the blocks in ``table``."""
    caches = []
    for layer in rank.kv:
        pages = np.concatenate(layer, -1)[[0, *table]]  # vLLM reserves its first block.
        caches.append(torch.from_numpy(pages).transpose(1, 2).contiguous())
    with mock.patch.dict(os.environ, {KEY_VARIABLE: "key"}):
        engine = AuditedEngine([(FullAttentionSpec(block_size=BLOCK_TOKENS), caches)])
        engine.serve(list(range(_NUM_TOKENS)), [list(range(1, 1 + len(table)))], **options)
        return engine.collect()


def _judge(source, copy, fault):
    if fault is None:
        verdict = compare_copy(copy, [source])
        assert (verdict.outcome, verdict.num_tokens) == (Outcome.RIGHT, _NUM_LOADED), verdict
        return
    audit = Audit("", [Served(None, source), Served(None, copy)])
    asyncio.run(Auditor([], lambda: "key").check(audit))
    assert audit.verdict.outcome is Outcome.WRONG, fault
    page = audit.finding.page
    found = audit.finding.source, page.part.layer, page.part.tensor, page.block, page.part.first_head + page.head
    tensor = ("keys", "values")[fault.tensor]
    assert found == (HANDOFF, f"layer {fault.layer}", tensor, fault.token // BLOCK_TOKENS, fault.head), fault
