"""A symbolic model in the KV cache that vLLM has allocated. It uses nothing of the connector.

A token's KV is a hash of the weights, adapter, cache salt, layer, head and all tokens so far. A recurrent state is such a hash
too, so a token that is applied twice or skipped shows. A step checks every position that it would read.
With a lookahead, the last word of each row is a drafter's, whose hash also covers the next tokens as far as they are known.
"""

import zlib
from collections import defaultdict
from dataclasses import dataclass, field

import numpy as np
import torch

from kvferry.workers.device.pages import view_host_memory
from tests.sim.data_net import Violation
from tests.vllm.cache.gpu_contents import build_state

VOCAB_SIZE = 50_000
_POISON = 0x5BD1E995


def hash_text(*values):
    return zlib.crc32(repr(values).encode())


def extend_hash(previous, token):
    return (previous * 0x9E3779B1 + token * 0x85EBCA6B + (previous >> 15) + 1) & 0xFFFFFFFF


def sample(prefix_hash):
    return (prefix_hash >> 7) % VOCAB_SIZE


def generate(prompt, count):
    """Return the tokens that follow a prompt."""
    state = 0
    output = []
    for token in prompt:
        state = extend_hash(state, token)
    for _ in range(count):
        output.append(sample(state))
        state = extend_hash(state, output[-1])
    return output


@dataclass
class Sequence:
    """A request as a worker knows it. ``hashes[n]`` covers its first ``n`` tokens, and ``inputs`` its adapter and salt."""

    name: str
    inputs: int
    tables: list
    num_prompt_tokens: int
    replay_start: int = 0
    num_tokens: int = 0
    num_final: int = 0  # the tokens whose draft KV is not written again
    forced_token: int | None = None
    hashes: np.ndarray = field(default_factory=lambda: np.zeros(2048, np.uint32))

    def append(self, tokens):
        state = int(self.hashes[self.num_tokens])
        first = self.num_tokens + 1
        self.hashes[first : first + len(tokens)] = [state := extend_hash(state, token) for token in tokens]
        self.num_tokens += len(tokens)

    def mix(self, weights):
        return np.uint32((self.inputs ^ weights * 0x27D4EB2F) * 2 + 1 & 0xFFFFFFFF)


class _Rows:
    """The layers of one group that have a row per token and the same strides, on all ranks that hold the same tokens.

    Only the first and the last word of each row are used.
    """

    def __init__(self, number, group, shape, dcp, members):
        self.lookahead = 0
        self.number = number
        self._group = group
        self._kind = group.manager_cls.__name__
        self._params = group.manager_config.params
        self.is_ring = self._kind == "CircularBufferManager"
        self._kernel_tokens, self._block_stride, self._token_stride = shape
        self._dcp_size, self._dcp_rank, self._interleave = dcp
        addresses, salts, self._labels = zip(*members, strict=True)
        low = min(addresses)
        self._words = view_host_memory(low, (1 << 46,)).view(np.uint32)
        self._offsets = (np.array(addresses) - low)[:, None] // 4
        self._salts = np.array(salts, np.uint32)[:, None]

    def list_read(self, sequence, start, end, replay_tokens):
        """Return the positions before the step [start, end) that it reads."""
        params = self._params
        first = 0
        if self.is_ring:
            first = start - start % self._group.block_size
        elif self._kind == "DFlashSlidingWindowManager":  # The drafter runs only behind the last token.
            first = end - params.sliding_window + 1 if end >= sequence.num_tokens else start
        elif self._kind == "SlidingWindowManager":
            first = max(start - params.sliding_window + 1, sequence.replay_start if self._group.prefix_replay_tokens else 0)
        elif self._kind == "ChunkedLocalAttentionManager":
            first = start - start % params.attention_chunk_size
        elif self._kind == "RSWAManager" and start - params.rswa_window > sequence.num_prompt_tokens:
            return np.r_[: sequence.num_prompt_tokens, start - params.rswa_window : start]
        return np.arange(max(0, first), self.skip_replayed(sequence, start, replay_tokens))

    def skip_replayed(self, sequence, start, replay_tokens):
        """Return the first position that a step writes. A replay leaves the cached groups of its hit alone."""
        is_kept = sequence.replay_start and self._group.prefix_cacheable
        return max(start, sequence.replay_start + replay_tokens) if is_kept else start

    def write(self, sequence, key, start, end):
        first = max(start, end - self._group.block_size) if self.is_ring else start
        positions, offsets = self._locate(sequence, np.arange(first, end), skips_null=True)
        self._words[self._offsets + offsets] = self._compute(sequence, key, positions)

    def find_error(self, sequence, key, positions):
        if not len(positions):
            return None
        positions, offsets = self._locate(sequence, positions, skips_null=False)
        wrong = self._words[self._offsets + offsets] != self._compute(sequence, key, positions)
        if not wrong.any():
            return None
        member, index = np.argwhere(wrong)[0]
        return f"token {positions[index]} of {self._labels[member]} ({self._kind}{', draft' * bool(self.lookahead)})"

    def zero(self, blocks):
        """Zeroing one word of each token is enough for a read to fail."""
        rows = (np.array(blocks)[:, None] * self._group.block_size + np.arange(self._group.block_size)).ravel()
        self._words[self._offsets[[0, -1]] + self._find_offsets(rows)] = 0

    def _compute(self, sequence, key, positions):
        ends = np.minimum(positions + 1 + self.lookahead, sequence.num_tokens) if self.lookahead else positions + 1
        return sequence.hashes[ends] * key + self._salts

    def _locate(self, sequence, positions, *, skips_null):
        local = positions
        size = self._group.block_size
        if self._dcp_size > 1:
            positions = positions[positions // self._interleave % self._dcp_size == self._dcp_rank]
            local = positions // (self._interleave * self._dcp_size) * self._interleave + positions % self._interleave
        blocks = np.array(sequence.tables[self.number])[local * 0 if self.is_ring else local // size]
        rows = blocks * size + local % size
        if skips_null and not blocks.all():
            positions = positions[blocks > 0]
            rows = rows[blocks > 0]
        return positions, self._find_offsets(rows)

    def _find_offsets(self, rows):
        kernel_blocks, tokens = np.divmod(rows, self._kernel_tokens)
        return kernel_blocks * self._block_stride + tokens * self._token_stride


class _State:
    """One rank's recurrent state of one layer. Each pair of its bytes is a fixed pattern combined with the hash."""

    def __init__(self, number, group, view, pattern, label):
        self._number = number
        self._block_tokens = group.block_size
        self._label = label
        self._pattern = pattern.view(np.uint16)
        self._pages = view[:, 0, 0, : len(pattern)].view(np.uint16)

    def write(self, sequence, key, num_tokens):
        self._find_page(sequence, num_tokens)[:] = self._compute(sequence, key, num_tokens)

    def find_error(self, sequence, key, num_tokens):
        if num_tokens and self._find_page(sequence, num_tokens).tobytes() != self._compute(sequence, key, num_tokens).tobytes():
            return f"the state after {num_tokens} tokens of {self._label}"
        return None

    def _find_page(self, sequence, num_tokens):
        return self._pages[sequence.tables[self._number][(num_tokens - 1) // self._block_tokens]]

    def _compute(self, sequence, key, num_tokens):
        return self._pattern ^ np.uint16(int(sequence.hashes[num_tokens]) * int(key) >> 16 & 0xFFFF)


class Model:
    """The KV cache of an engine with ``config``. ``ranks`` has each rank's topology, ``KVCacheConfig`` and tensors."""

    def __init__(self, config, layers, ranks):
        self.ranks = ranks
        self._states = []
        self._views = []
        members = defaultdict(list)
        groups = ranks[0][1].kv_cache_groups
        self._replay_tokens = max(group.prefix_replay_tokens for group in groups)
        for topology, cache_config, tensors in ranks:
            for number, group in enumerate(cache_config.kv_cache_groups):
                for name in filter(tensors.__contains__, group.layer_names):
                    view = tensors[name].view(torch.uint8).numpy()
                    content = layers[name].content
                    label = f"{name} on rank {topology.rank}"
                    self._views.append(view.reshape(cache_config.num_blocks, -1, *view.shape[1:]))
                    if content == "state":
                        self._states.append(_State(number, group, view, build_state(name, config, topology), label))
                        continue
                    dcp_size = config.dcp if group.dcp_sharded and content != "ring" else 1
                    dcp_rank = (topology.tp_rank * config.pcp + topology.pcp_rank) % dcp_size
                    dcp = dcp_size, dcp_rank, config.interleave or group.block_size
                    first_head = 0 if content == "ring" else topology.tp_rank * content // config.tp
                    members[number, (view.shape[2], view.strides[0] // 4, view.strides[2] // 4), dcp] += [
                        (view.ctypes.data + head * view.strides[1] + at, hash_text(name, first_head + head, at), label)
                        for head in range(view.shape[1])
                        for at in (0, view.shape[3] - 4)
                    ]
        self._members = members
        self._num_blocks = ranks[0][1].num_blocks
        self.set_lookahead(0)

    def set_lookahead(self, lookahead):
        self._lookahead = lookahead
        self._rows = []
        self._drafts = []
        for (number, shape, dcp), members in self._members.items():
            group = self.ranks[0][1].kv_cache_groups[number]
            has_draft = lookahead and group.prefix_cacheable
            self._rows.append(_Rows(number, group, shape, dcp, members[::2] if has_draft else members))
            if has_draft:
                self._drafts.append(_Rows(number, group, shape, dcp, members[1::2]))
                self._drafts[-1].lookahead = lookahead

    def discard(self, blocks=None):
        """Lose the content of some blocks, or of all."""
        blocks = list(range(self._num_blocks)) if blocks is None else blocks
        self.zero(blocks)
        for state in self._states:
            state._pages[blocks, :2] = 0

    def zero(self, blocks):
        for rows in self._rows:
            rows.zero(blocks)

    def copy(self, pairs):
        sources, targets = map(list, zip(*pairs, strict=True))
        for view in self._views:
            view[targets] = view[sources]

    def fill(self, sequence, weights, start, end):
        """Write what another connector has loaded of the tokens [start, end)."""
        key = sequence.mix(weights)
        for rows in self._rows + self._drafts:
            rows.write(sequence, key, start if rows._group.prefix_cacheable else 0, end)
        for state in self._states:
            state.write(sequence, key, end)

    def spoil(self, sequence, start, end):
        """Write KV that is wrong under any weights."""
        self._write(sequence, sequence.mix(_POISON), start, end)

    def forward(self, batch, weights, outdated):
        """Compute the tokens [start, end) of each sequence in ``batch``, and return the sampled tokens.

        Requests in ``outdated`` were running when the weights changed. They may read the old KV, which spoils their own.
        """
        errors = {}
        for sequence, start, end in batch:  # States and rings are updated in place, and other layers write before they read.
            key = sequence.mix(weights)
            found = [state.find_error(sequence, key, start) for state in self._states]
            found += [self._check(rows, sequence, key, start, end) for rows in self._rows if rows.is_ring]
            errors[sequence.name] = next(filter(None, found), None)
            self._write(sequence, key, start, end)
        sampled = []
        for sequence, start, end in batch:
            key = sequence.mix(weights)
            found = (self._check(rows, sequence, key, start, end) for rows in self._rows if not rows.is_ring)
            if error := errors[sequence.name] or next(filter(None, found), None):
                if sequence.name not in outdated:
                    Violation(f"{sequence.name} reads wrong KV in the step for its tokens {start} to {end}: {error}")
                self.spoil(sequence, start, end)
            token = sample(int(sequence.hashes[end])) if sequence.forced_token is None else sequence.forced_token
            sampled.append([token] if end >= sequence.num_tokens else [])
            sequence.append(sampled[-1])
        if self._drafts:
            self._run_drafter(batch, weights, outdated)
        return sampled

    def _run_drafter(self, batch, weights, outdated):
        """It runs after sampling, and corrects the KV for which it has had to guess tokens, but not any that was loaded."""
        for sequence, start, end in batch:
            for rows in self._drafts:
                first = rows.skip_replayed(sequence, min(start, sequence.num_final), self._replay_tokens)
                rows.write(sequence, sequence.mix(weights), first, end)
            sequence.num_final = max(sequence.num_final, min(end, sequence.num_tokens - self._lookahead))
        for sequence, start, end in batch:
            for rows in self._drafts if sequence.name not in outdated else ():
                if error := self._check(rows, sequence, sequence.mix(weights), start, end):
                    Violation(f"{sequence.name} reads wrong KV in the step for its tokens {start} to {end}: {error}")

    def _check(self, rows, sequence, key, start, end):
        return rows.find_error(sequence, key, rows.list_read(sequence, start, end, self._replay_tokens))

    def _write(self, sequence, key, start, end):
        for rows in self._rows:
            rows.write(sequence, key, rows.skip_replayed(sequence, start, self._replay_tokens), end)
        for state in self._states:
            state.write(sequence, key, end)
