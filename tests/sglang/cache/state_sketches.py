"""Sketches a prompt in the pools of ``state_pools``. Runs in SGLang's environment.

The oracle is what a hand-off moves: SGLang's payload of each entry. Sketches and digests must be equal after those items are
copied to other places of another pool. Sketches must differ once one buffer's items are not, and digests after one flipped bit.
"""

import random
from types import SimpleNamespace
from unittest import mock

import numpy as np
import torch
from sglang.srt.disaggregation import utils

from kvferry.common.protocol.audits import HANDOFF, Engine, Sketch, join_replies
from kvferry.common.protocol.copies import compare_copy
from kvferry.common.protocol.sketches import Outcome
from kvferry.workers.audit.jobs import Job
from kvferry.workers.sglang.audit import layers
from kvferry.workers.sglang.audit.layers import Prompt
from kvferry.workers.sglang.audit.rows import view_rows
from kvferry.workers.sglang.audit.sketcher import Sketcher
from kvferry.workers.sglang.audit.states import StateStack, copy_states, stack_states
from tests.sglang.cache import state_pools

WINDOW = 20


class Placed:
    """A prompt of two pages and three tokens, at random places in a rank's pools."""

    def __init__(self, rank, seed):
        self.rank = rank
        rng = random.Random(seed)
        size = rank.args.page_size
        self.num_tokens = 2 * size + 3
        self.row = 1 + seed
        self.state_slot = 3 + seed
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
        pool = self.rank.pool
        items = buffer.items
        positions = np.arange(self.num_tokens - WINDOW, self.num_tokens)
        match kind:
            case "dsa_tail":
                payload = utils.get_dsa_tail_state_indices(
                    SimpleNamespace(use_dsa=True, full_kv_pool=pool), self.row, self.num_tokens
                )
                return items.view(-1, buffer.origin.tensor[0, 0].nbytes), utils.dsa_tail_slot_rows(payload)[0]
            case "c128_state":
                return items, pool.request_state_transfer_indices(self.row, self.num_tokens)
            case "draft_ring" | "corrector_ring":
                return items, buffer.origin.holders[0].transfer_rows(self.row, self.num_tokens)
            case "swa_ring":
                return items, self.row * pool.unified_swa_ring_size + positions % pool.unified_swa_ring_size
            case "swa" | "block_scale_swa":
                return items, self.window_pages[positions[0] // self.rank.args.page_size :]
        return items, {"mamba": [self.state_slot], "qsa_pending": [self.row], "request_row": [self.row]}.get(kind, self.pages)

    def read(self, *, is_running=True, has_parts=True):
        capture = self.sketcher.capture(self.prompt, is_running=is_running)
        job = Job(0, "cpu")
        job.digest(self.sketcher.list_rows(capture))
        job.sketch(self.sketcher.list_pages(capture) if has_parts else ())
        job.finish()
        assert not job.obstacle
        header = Sketch(Engine(16, 1, 1, 1), tokens=tuple(self.prompt.tokens), num_loaded=self.num_tokens, source=HANDOFF)
        return join_replies([header.encode() | {"records": job.records}])


def _fill(buffer, values):
    """Write bytes that are finite numbers of either sign in all formats, and scales in the format UE8M0 that are close to 1."""
    items = buffer.items
    holder = buffer.origin.holders[-1]
    items.copy_(torch.from_numpy(values.integers(0, 256, items.shape, np.uint8) & 0x8F | 0x30))
    if buffer.origin.tensor.dtype is torch.float8_e8m0fnu:
        items.bitwise_and_(3).add_(126)
    elif hasattr(holder, "kv_layout"):
        items[:, holder.kv_layout.row_addressing(holder.page_size)[1] :].bitwise_and_(3).add_(126)


def _hand_off(source, target):
    """Copy a prompt, and return the kind, the buffer, its items and the prompt's among them for each of the target's buffers."""
    copies = []
    for ours, theirs in zip(source.rank.registered, target.rank.registered, strict=True):
        for sent, buffer in zip(ours.buffers, theirs.buffers, strict=True):
            source_items, source_rows = source.view(ours.kind, sent)
            items, rows = target.view(ours.kind, buffer)
            rows = torch.as_tensor(rows).long()
            items[rows] = source_items[np.asarray(source_rows)]
            copies.append((ours.kind, buffer, items, rows))
    return copies


def _list_changed_layers(parts, expected):
    return {part.layer for part, other in zip(parts, expected, strict=True) if not np.array_equal(part.values, other.values)}


def check_sketches(sender, receiver):
    source = Placed(sender, 0)
    target = Placed(receiver, 1)
    copies = _hand_off(source, target)
    expected = source.read(is_running=False)
    assert len({(part.layer, part.tensor) for part in expected.parts}) == len(expected.parts), "parts must have distinct names"
    assert not source.sketcher.skipped
    assert not _list_changed_layers(target.read().parts, expected.parts)
    assert (verdict := compare_copy(target.read(has_parts=False), [expected])).outcome is Outcome.RIGHT, verdict
    parts = list(source.sketcher.sketch(source.prompt))
    for kind, buffer, items, rows in copies:
        origin = buffer.origin
        data = items[rows]
        item = rows[-1 if kind in ("swa", "block_scale_swa") else 0]  # A window does not reach the start of its first page.
        items[item, 0] ^= 1
        verdict = compare_copy(target.read(has_parts=False), [expected])
        assert verdict.outcome is Outcome.WRONG, (kind, origin.field)
        if not origin.is_draft and origin.tensor.dtype is not torch.int64:
            assert verdict.first.part.layer == f"layer {buffer.layer}", (kind, origin.field)
            items[rows] = 0
            changed = _list_changed_layers(target.sketcher.sketch(target.prompt), parts)
            assert changed == {f"layer {buffer.layer}"}, (kind, origin.field)
        items[rows] = data


def check_unknown_format(build_rank):
    """Pages that cannot be decoded are still digested, also the incomplete last one, and are named as skipped."""
    with mock.patch.object(layers, "find_format", return_value=None):
        source, target = (Placed(build_rank(0, 1, state_pools.make_window(1)), seed) for seed in range(2))
    copies = _hand_off(source, target)
    expected = source.read(is_running=False)
    assert source.sketcher.skipped == ("MHATokenToKVPool.k_buffer", "MHATokenToKVPool.v_buffer")
    assert compare_copy(target.read(), [expected]).outcome is Outcome.RIGHT
    for *_, items, rows in copies[0], copies[-1]:
        for row in rows:
            items[row, 0] ^= 1
            assert compare_copy(target.read(), [expected]).outcome is Outcome.WRONG
            items[row, 0] ^= 1


def check_formats(build_rank):
    """Write values with their scales as SGLang documents its formats, and read them back."""
    values = torch.linspace(-3, 3, 512).to(torch.float8_e4m3fn)
    slot = torch.tensor([165])
    data = values.view(torch.uint8)

    def find(pool, kind, index=0):
        return next(each for each in build_rank(0, 1, pool).registered if each.kind == kind).buffers[index]

    def require(buffer, expected):
        torch.testing.assert_close(view_rows(buffer).read(slot)[0, -1], expected)

    index = find(state_pools.make_dsa(), "dsa")
    page = index.items[165 // 64]
    row = 165 % 64
    page[row * 128 :][:128] = data[:128]
    page[64 * 128 :].view(torch.float32)[row] = 0.25
    require(index, values[:128].float() / 4)

    latent = find(state_pools.make_deepseek_v4(), "swa")
    page = latent.items[0]
    rope = torch.arange(64).bfloat16()
    page[165 * 576 :][:576] = torch.cat((data[:448], rope.view(torch.uint8)))
    page[256 * 576 + 165 * 8 :][:7] = torch.arange(124, 131)
    require(latent, torch.cat((values[:448].float() * torch.exp2(torch.arange(448) // 64 - 3), rope.float())))

    for page_size in 16, 128:
        pool = state_pools.make_scaled(1, head_dim=128, size=1024, page_size=page_size)
        pool.k_buffer[0][165] = values[:128]
        scales = pool.k_scale_buffer[0]
        scales.view(torch.uint8).copy_(torch.randint(120, 130, scales.shape, generator=torch.manual_seed(0)))
        ours = pool._read_sf_interleaved(scales, slot) if pool.mxfp8_sf_interleaved else scales[165][None]
        require(find(pool, "kv"), values[:128].float() * ours[0, -1].float().repeat_interleave(32))


def check_reused_copies():
    """The memory of a state's copy is reused, but only after its last view is freed."""
    states = torch.arange(24, dtype=torch.bfloat16).view(2, 3, 4)
    stack = StateStack((), states)
    first_layer = stack.copy(torch.tensor([0]))[0]
    second = stack.copy(torch.tensor([1]))
    assert torch.equal(first_layer, states[0, :1])
    address = first_layer.data_ptr()
    del first_layer
    assert stack.copy(torch.tensor([2])).data_ptr() == address
    assert torch.equal(stack.copy(torch.tensor([1, 2])), states[:, 1:])
    assert torch.equal(second, states[:, 1:2])


def check_stacks():
    """The states of evenly spaced layers are copied with one kernel, and those of others one by one."""

    def locate(_prompt):
        return torch.tensor([2])

    for order, sizes in ((1, 2, 3), [3, 1]), ((0, 2), [2, 1]), ((0, 1, 3), [1] * 4), ((1, 0), [1] * 3):
        pool = torch.arange(4 * 3 * 5).view(4, 3, 5)
        arrays = [*(pool[number] for number in order), -pool[0]]
        layers = [SimpleNamespace(described=SimpleNamespace(array=array), locate=locate) for array in arrays]
        expected = [array[2:].tolist() for array in arrays]
        stacks = stack_states(layers)
        copies = copy_states(None, stacks)
        pool.zero_()
        assert [len(each.layers) for each in stacks] == sizes
        assert [(id(layer), copy.tolist()) for layer, copy in copies] == list(zip(map(id, layers), expected, strict=True))
