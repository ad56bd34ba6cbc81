"""Plain torch versions of the kernels that SGLang needs for Qwen3.5's gated delta nets on a CPU."""

from itertools import pairwise

import torch
from torch.nn import functional


def install():
    for kernel in (
        fused_gdn_gating_cpu,
        fused_qk_gemma_rmsnorm_cpu,
        fused_qk_gemma_rmsnorm_with_gate_cpu,
        fused_qkvzba_split_reshape_cat_contiguous_cpu,
        fused_sigmoid_gating_delta_rule_update_cpu,
        fused_sigmoid_mul_cpu,
    ):
        setattr(torch.ops.sgl_kernel, kernel.__name__, kernel)


def _convolve(history, inputs, weight, bias):
    """Continue ``history`` ``[channels, width - 1]`` with ``inputs``, and return their outputs."""
    joined = torch.cat((history.to(inputs.dtype), inputs), 1)
    history.copy_(joined[:, -history.shape[1] :])
    return functional.silu(functional.conv1d(joined, weight[:, None], bias, groups=len(weight)))


def causal_conv1d_fn_cpu(x, weight, bias, *, conv_states, has_initial_state, cache_indices, query_start_loc, **_):
    conv_states[cache_indices[~has_initial_state]] = 0
    spans = zip(cache_indices.tolist(), pairwise(query_start_loc.tolist()), strict=True)
    return torch.cat([_convolve(conv_states[slot], x[:, start:end], weight, bias) for slot, (start, end) in spans], 1)


def causal_conv1d_update_cpu(x, conv_states, weight, bias, _activation, *, conv_state_indices):
    rows = zip(conv_state_indices.tolist(), x, strict=True)
    return torch.cat([_convolve(conv_states[slot], row[:, None], weight, bias).T for slot, row in rows])


def fused_gdn_gating_cpu(log_rate, a, b, dt_bias):
    return (-log_rate.exp() * functional.softplus(a.float() + dt_bias))[None], b.float().sigmoid()[None]


def chunk_gated_delta_rule_cpu(*, q, k, v, g, beta, initial_state, cu_seqlens, initial_state_indices, **_):
    """Apply the rule token by token. A state is ``[heads, value_dim, key_dim]``."""
    queries, keys = (
        functional.normalize(each[0].float(), dim=-1).repeat_interleave(v.shape[2] // k.shape[2], 1) for each in (q, k)
    )
    queries = queries[..., None] * q.shape[-1] ** -0.5
    columns = keys[..., None]
    rows = (keys * beta[0, ..., None])[:, :, None]
    values = v[0, ..., None].float()
    decays = g[0, ..., None, None].exp()
    outputs = []
    for slot, (start, end) in zip(initial_state_indices.tolist(), pairwise(cu_seqlens.tolist()), strict=True):
        state = initial_state[slot]
        for token in range(start, end):
            state.mul_(decays[token])
            state.baddbmm_(values[token] - state @ columns[token], rows[token])
            outputs.append(state @ queries[token])
    return torch.stack(outputs)[None, ..., 0].to(v.dtype), None, None


def fused_sigmoid_gating_delta_rule_update_cpu(*, a, b, dt_bias, initial_state_source, **arguments):
    g, beta = fused_gdn_gating_cpu(arguments["A_log"], a, b, dt_bias)
    return chunk_gated_delta_rule_cpu(g=g, beta=beta, initial_state=initial_state_source, **arguments)[0]


def fused_qkvzba_split_reshape_cat_contiguous_cpu(qkvz, ba, _num_key_heads, num_value_heads, _key_dim, value_dim):
    size = num_value_heads * value_dim
    return qkvz[:, :-size], qkvz[:, -size:].unflatten(1, (num_value_heads, value_dim)), *ba.chunk(2, 1)


def fused_qk_gemma_rmsnorm_cpu(q, k, q_weight, k_weight, eps, head_dim):
    pairs = (q, q_weight), (k, k_weight)
    return [functional.rms_norm(each.reshape(-1, head_dim), (head_dim,), 1 + weight, eps) for each, weight in pairs]


def fused_qk_gemma_rmsnorm_with_gate_cpu(q_gate, k, q_weight, k_weight, eps, head_dim, num_heads):
    q, gate = q_gate.unflatten(1, (num_heads, -1)).chunk(2, -1)
    return *fused_qk_gemma_rmsnorm_cpu(q, k, q_weight, k_weight, eps, head_dim), gate.contiguous()


def fused_sigmoid_mul_cpu(x, gate):
    x.mul_(gate.sigmoid())
