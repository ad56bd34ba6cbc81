"""Plain torch versions of the kernels that SGLang needs for EAGLE on a CPU, with one draft step and a top-k of 1."""

import copy

import torch


def install():
    from sglang.kernels.ops.speculative import cache_locs, eagle, spec_tree
    from sglang.srt.layers.attention.torch_native_backend import TorchNativeAttnBackend
    from sglang.srt.mem_cache import allocation, memory_pool
    from sglang.srt.speculative.draft_utils import DraftBackendFactory

    memory_pool.MHATokenToKVPool._init_kv_copy_and_warmup = lambda _: None  # Only a tree of drafts moves KV.
    allocation.assign_req_to_token_pool_cpu = _assign_slots
    cache_locs.assign_extend_cache_locs_cpu = _read_slots
    cache_locs.assign_draft_cache_locs_contiguous_cpu = _read_draft_slots
    eagle.fill_bonus_tokens_cpu = _fill_bonus_tokens
    spec_tree.sgl_build_tree_kernel_efficient_cpu = _build_chain
    spec_tree.sgl_verify_tree_greedy_cpu = _verify_chain
    DraftBackendFactory.create_draft_extend_backend = lambda factory: factory.draft_model_runner.attn_backend
    extend = TorchNativeAttnBackend.forward_extend

    def extend_or_verify(backend, q, k, v, layer, batch, *arguments, **options):
        if batch.forward_mode.is_target_verify():
            batch = copy.copy(batch)
            batch.extend_prefix_lens = batch.seq_lens
            batch.extend_seq_lens = torch.full_like(batch.seq_lens, batch.spec_info.draft_token_num)
            batch.seq_lens = batch.extend_prefix_lens + batch.extend_seq_lens
        return extend(backend, q, k, v, layer, batch, *arguments, **options)

    TorchNativeAttnBackend.forward_extend = extend_or_verify


def _assign_slots(rows, table, starts, ends, slots, _):
    for row, start, new in zip(rows, starts, slots.split((ends - starts).tolist()), strict=True):
        table[row, start : start + len(new)] = new


def _read_slots(rows, table, starts, ends, slots, _):
    slots.copy_(torch.cat([table[row, start:end] for row, start, end in zip(rows, starts, ends, strict=True)]))


def _read_draft_slots(rows, table, lengths, slots, _, top_k, num_steps):
    _read_slots(rows, table, lengths, lengths + top_k * num_steps, slots, None)


def _fill_bonus_tokens(accepted, lengths, bonus, stride):
    bonus.copy_(accepted.view(-1, stride)[torch.arange(len(lengths)), lengths - 1])


def _build_chain(_parents, _scores, lengths, _mask, positions, indices, first_children, next_siblings, *_):
    positions.copy_((lengths[:, None] + torch.arange(indices.shape[1])).flatten())
    indices.copy_(torch.arange(indices.numel()).view_as(indices))
    # The grammar code walks these links. Each draft token is the only child of the one before it, and -1 means none.
    first_children[:, :-1] = torch.arange(1, indices.shape[1])
    first_children[:, -1] = -1
    next_siblings.fill_(-1)


def _verify_chain(*, predicts, accept_index, accept_token_num, candidates, retrive_index, target_predict, **_):
    predicts[: target_predict.numel()] = target_predict.flatten()
    accept_token_num.copy_((candidates[:, 1:] == target_predict[:, :-1]).cumprod(1).sum(1))
    is_accepted = torch.arange(accept_index.shape[1]) <= accept_token_num[:, None]
    accept_index.copy_(torch.where(is_accepted, retrive_index, -1))
