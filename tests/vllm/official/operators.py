"""Gives the compiled operators of the last wheel for CPUs the arguments that later releases pass."""

from functools import partial
from itertools import pairwise

import torch


def extend_operators():
    operators = torch.ops._C
    if not isinstance(operators.mamba_chunk_scan_fwd_cpu, partial):
        operators.mamba_chunk_scan_fwd_cpu = partial(_scan_chunks, operators.mamba_chunk_scan_fwd_cpu)


def _scan_chunks(scan, out, states, x, dt, a, b, c, d, z, bounds, chunk_states=None, chunk_bounds=None):
    """Run Mamba-2's scan over the sequences between ``bounds``, and save the state after each chunk in ``chunk_states``."""
    if chunk_states is None:
        scan(out, states, x, dt, a, b, c, d, z, bounds)
        return
    for chunk, (start, end) in enumerate(pairwise(chunk_bounds.tolist())):
        sequence = int((bounds[1:] <= start).sum())
        state = states[sequence : sequence + 1]
        rows = slice(start, end)
        gate = None if z is None else z[rows]
        scan(out[rows], state, x[rows], dt[rows], a, b[rows], c[rows], d, gate, bounds.new_tensor([0, end - start]))
        chunk_states[chunk] = state[0]
