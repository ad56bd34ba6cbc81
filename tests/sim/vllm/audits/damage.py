"""Damages KV that a request will read. It finds that in host memory by its content, and so knows no layout or format."""

import numpy as np

from tests.sim.vllm.model import Sequence, hash_text

KINDS = ("bit", "bit", "bytes", "zeros", "token", "head")


class Damage:
    """A fault in what ``engine`` needs of the ``loaded`` tokens of a prompt.

    Attributes:
        label: The layer.
        token: The position of the damaged row, or None for a recurrent state.
        is_done: Whether any bytes have been changed.
    """

    def __init__(self, random, engine, prompt, loaded):
        self.kind = random.choice(KINDS)
        self.token = None
        self.is_done = False
        self._random = random
        sequence = Sequence("", hash_text(None, None), [], len(prompt))
        sequence.append(prompt)
        if engine.model._states and random.random() < 0.5:
            self._aim_at_state(engine, sequence, loaded)
        else:
            self._aim_at_row(engine, sequence, loaded)

    def apply(self, memory):
        """Damage all copies in a flat array of bytes."""
        words = memory[: len(memory) // 4 * 4].view(np.uint32)
        starts, others = (4 * np.flatnonzero(words == word) for word in self._words)
        for start in starts:
            data = memory[start : start + self._nbytes]
            before = data.copy()
            first = self._random.randrange(len(data))
            if self.kind in ("token", "head") and len(others) and start not in others:
                data[:] = memory[others[0] :][: len(data)]
            elif self.kind == "zeros":
                data[:] = 0
            elif self.kind == "bytes":
                data[first : self._random.randint(first + 1, len(data))] ^= self._random.randrange(1, 256)
            else:
                data[first] ^= 1 << self._random.randrange(8)
            self.is_done |= bool((data != before).any())

    def _aim_at_state(self, engine, sequence, loaded):
        state = self._random.choice(engine.model._states)
        self.label = state._label.split()[0]
        self._words = self._random.choices(state._compute(sequence, sequence.mix(engine.weights), loaded.stop).view("<u4"), k=2)
        self._nbytes = 4

    def _aim_at_row(self, engine, sequence, loaded):
        """The first word of a row identifies it. Another token's or another head's row may replace it."""
        choices = []
        for rows, members in zip(engine.model._rows, engine.model._members.values(), strict=True):
            tokens = [token for token in rows.list_read(sequence, loaded.stop, sequence.num_tokens, 0) if token in loaded]
            if tokens:
                choices.append((members, tokens))
        members, tokens = self._random.choice(choices)
        index = self._random.randrange(0, len(members), 2)
        address, salt, label = members[index]
        token = self._random.choice((tokens[0], tokens[-1], self._random.choice(tokens)))
        other = (token, members[index - 2][1]) if self.kind == "head" else (self._random.choice(tokens), salt)
        key = int(sequence.mix(engine.weights))
        self.label = label.split()[0]
        self.token = token
        self._words = [(int(sequence.hashes[at + 1]) * key + added) % 2**32 for at, added in ((token, salt), other)]
        self._nbytes = members[index + 1][0] + 4 - address
