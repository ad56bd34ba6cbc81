"""Sketches a prompt in the pools of ``state_pools``. Runs in SGLang's environment.

The oracle is what a hand-off moves: SGLang's payload of each entry. Sketches must be equal after those items are copied to
other places of another pool, and must differ once one buffer's items are not.
"""

import random
from types import SimpleNamespace

import numpy as np
import torch
from sglang.srt.disaggregation import utils

from kvferry.common.protocol.sketches import Outcome, judge
from kvferry.workers.sglang.rows import view_rows
from kvferry.workers.sglang.sketcher import Prompt, Sketcher
from tests.sglang import state_pools

WINDOW = 20
UNAUDITED = ("draft_ring", "corrector_ring", "request_row")


class Placed:
    """A prompt of two pages and three tokens, at random places in a rank's pools."""

    def __init__(self, rank, seed):
        self.rank, rng, size = rank, random.Random(seed), rank.args.page_size
        self.num_tokens, self.row, self.state_slot = 2 * size + 3, 1 + seed, 3 + seed
        self.pages, self.window_pages = (np.array(rng.sample(range(1, 8), 3)) for _ in range(2))
        slots, window_slots = torch.tensor(np.stack((self.pages, self.window_pages))[..., None] * size + range(size)).flatten(1)
        rank.pool.full_to_swa_index_mapping = torch.zeros(8 * size, dtype=torch.int64).index_put_((slots,), window_slots)
        self.prompt = Prompt([0] * self.num_tokens, slots[: self.num_tokens], self.row, self.state_slot)
        self.sketcher = Sketcher(rank.registered, rank.geometry, WINDOW, 0, 0)
        values = np.random.default_rng(seed)
        for entry in rank.registered:
            for buffer in entry.buffers:
                _fill(buffer, values)

    def view(self, kind, buffer):
        """Return a buffer's items, and those of them that SGLang hands off."""
        pool, items, positions = self.rank.pool, buffer.items, np.arange(self.num_tokens - WINDOW, self.num_tokens)
        match kind:
            case "dsa_tail":
                payload = utils.get_dsa_tail_state_indices(
                    SimpleNamespace(use_dsa=True, full_kv_pool=pool), self.row, self.num_tokens
                )
                return items.view(-1, buffer.origin.tensor[0, 0].nbytes), utils.dsa_tail_slot_rows(payload)[0]
            case "c128_state":
                return items, pool.request_state_transfer_indices(self.row, self.num_tokens)
            case "swa_ring":
                return items, self.row * pool.unified_swa_ring_size + positions % pool.unified_swa_ring_size
            case "swa" | "block_scale_swa":
                return items, self.window_pages[positions[0] // self.rank.args.page_size :]
        return items, {"mamba": [self.state_slot], "qsa_pending": [self.row]}.get(kind, self.pages)

    def sketch(self):
        return list(self.sketcher.sketch(self.prompt))


def _fill(buffer, values):
    """Write bytes that are finite numbers of either sign in all formats, and scales in the format UE8M0 that are close to 1."""
    items, holder = buffer.items, buffer.origin.holders[-1]
    items.copy_(torch.from_numpy(values.integers(0, 256, items.shape, np.uint8) & 0x8F | 0x30))
    if buffer.origin.tensor.dtype is torch.float8_e8m0fnu:
        items.bitwise_and_(3).add_(126)
    elif hasattr(holder, "kv_layout"):
        items[:, holder.kv_layout.row_addressing(holder.page_size)[1] :].bitwise_and_(3).add_(126)


def check_sketches(sender, receiver):
    source, target, copies = Placed(sender, 0), Placed(receiver, 1), []
    for ours, theirs in zip(sender.registered, receiver.registered, strict=True):
        for sent, buffer in zip(ours.buffers, theirs.buffers, strict=True):
            if ours.kind not in UNAUDITED and not buffer.origin.is_draft and buffer.origin.tensor.dtype is not torch.int64:
                (items, rows), (target_items, target_rows) = source.view(ours.kind, sent), target.view(ours.kind, buffer)
                copies.append((ours.kind, buffer, target_items, torch.as_tensor(target_rows).long(), items[np.asarray(rows)]))
    for *_, items, rows, data in copies:
        items[rows] = data
    expected = source.sketch()
    assert len({(part.layer, part.tensor) for part in expected}) == len(expected), "parts must have distinct names"
    verdict = judge(target.sketch(), [expected], 0, 0)
    assert (verdict.outcome, verdict.max_error) == (Outcome.RIGHT, 0), verdict
    for kind, buffer, items, rows, data in copies:
        items[rows] = 0
        verdict = judge(target.sketch(), [expected], 0, 0)
        assert verdict.outcome is Outcome.WRONG, (kind, buffer.origin.field)
        assert verdict.first.part.layer == f"layer {buffer.layer}", (kind, buffer.origin.field)
        items[rows] = data


def check_formats(build_rank):
    """Write values with their scales as SGLang documents its formats, and read them back."""
    values, slot = torch.linspace(-3, 3, 512).to(torch.float8_e4m3fn), torch.tensor([165])
    data = values.view(torch.uint8)

    def find(pool, kind, index=0):
        return next(each for each in build_rank(0, 1, pool).registered if each.kind == kind).buffers[index]

    def require(buffer, expected):
        torch.testing.assert_close(view_rows(buffer).read(slot)[0, -1], expected)

    index = find(state_pools.make_dsa(), "dsa")
    page, row = index.items[165 // 64], 165 % 64
    page[row * 128 :][:128], page[64 * 128 :].view(torch.float32)[row] = data[:128], 0.25
    require(index, values[:128].float() / 4)

    latent = find(state_pools.make_deepseek_v4(), "swa")
    page, rope = latent.items[0], torch.arange(64).bfloat16()
    page[165 * 576 :][:576] = torch.cat((data[:448], rope.view(torch.uint8)))
    page[256 * 576 + 165 * 8 :][:7] = torch.arange(124, 131)
    require(latent, torch.cat((values[:448].float() * torch.exp2(torch.arange(448) // 64 - 3), rope.float())))

    for page_size in 16, 128:
        pool = state_pools.make_scaled(1, head_dim=128, size=1024, page_size=page_size)
        pool.k_buffer[0][165], scales = values[:128], pool.k_scale_buffer[0]
        scales.view(torch.uint8).copy_(torch.randint(120, 130, scales.shape, generator=torch.manual_seed(0)))
        ours = pool._read_sf_interleaved(scales, slot) if pool.mxfp8_sf_interleaved else scales[165][None]
        require(find(pool, "kv"), values[:128].float() * ours[0, -1].float().repeat_interleave(32))
