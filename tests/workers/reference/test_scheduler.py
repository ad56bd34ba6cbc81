"""The scheduler against a model of the KV cache, under arrivals, cancellations and preemption."""

from hypothesis import given
from hypothesis import strategies as st

from kvferry.common.protocol.generation import SamplingParams
from kvferry.workers.reference.scheduler import PAGE_TOKENS, Scheduler, Sequence


def start(scheduler, num_tokens, num_computed=0):
    sequence = Sequence([0] * num_tokens, SamplingParams(1000), num_computed=num_computed)
    scheduler.add(sequence)
    scheduler.running.append(sequence)
    return sequence


class World:
    """Plays the engine and the owners of the sequences. ``cache`` has the sequence and position whose KV each slot holds."""

    def __init__(self, num_blocks, max_sequences, chunk_tokens):
        self.scheduler = Scheduler(num_blocks, max_sequences, chunk_tokens)
        self.chunk_tokens = chunk_tokens
        self.sequences = []
        self.cache = {}

    def arrive(self, num_tokens, num_output_tokens):
        capacity = self.scheduler.num_blocks * PAGE_TOKENS
        num_tokens = min(num_tokens, capacity - 1)
        sampling = SamplingParams(min(num_tokens + num_output_tokens, capacity)) if num_output_tokens else None
        self.sequences.append(Sequence([0] * num_tokens, sampling))
        self.scheduler.add(self.sequences[-1])

    def start_admitted(self):
        self.scheduler.running += [each for each in self.sequences if each.blocks and each not in self.scheduler.running]

    def end(self, sequence):
        if sequence in self.scheduler.running:
            self.scheduler.running.remove(sequence)
        self.scheduler.remove(sequence)
        self.sequences.remove(sequence)

    def step(self):
        idle = [each for each in self.sequences if each.blocks and not (each.sampling and each in self.scheduler.running)]
        batch = self.scheduler.plan_step()
        assert all(each.blocks for each in idle), "only a generating sequence may be preempted"
        num_pending = sum(each.num_pending for each in self.scheduler.running if each.blocks)
        assert sum(len(chunk.token_ids) for chunk in batch.values()) == min(num_pending, self.chunk_tokens)
        for sequence, chunk in batch.items():
            stop = chunk.first + len(chunk.token_ids)
            for position in range(stop):
                slot = chunk.blocks[position // PAGE_TOKENS], position % PAGE_TOKENS
                if position >= chunk.first:
                    self.cache[slot] = id(sequence), position
                assert self.cache[slot] == (id(sequence), position)
            sequence.num_computed = stop
            assert (chunk.sampling is not None) == bool(sequence.sampling and not sequence.num_pending)
            if chunk.sampling:
                sequence.token_ids.append(0)
        for sequence in batch:
            if not sequence.num_pending or (sequence.sampling and len(sequence.token_ids) == sequence.sampling.max_length):
                self.end(sequence)

    def check(self):
        scheduler = self.scheduler
        blocks = [block for each in self.sequences for block in each.blocks]
        assert len(set(blocks)) == len(blocks) == round(scheduler.usage * scheduler.num_blocks)
        assert scheduler.num_admitted == sum(bool(each.blocks) for each in self.sequences) <= scheduler.max_sequences
        assert set(scheduler.waiting) == {each for each in self.sequences if not each.blocks}


_ARRIVALS = st.tuples(st.integers(1, 40), st.integers(0, 40))
_EVENTS = st.one_of(_ARRIVALS, st.sampled_from(["start", "cancel oldest", "cancel newest"]), st.integers(1, 20))


@given(st.integers(1, 6), st.integers(1, 5), st.integers(4, 40), st.lists(_EVENTS, min_size=5, max_size=25))
def test_every_sequence_reads_its_own_kv_and_ends(num_blocks, max_sequences, chunk_tokens, events):
    world = World(num_blocks, max_sequences, chunk_tokens)
    for event in events:
        if isinstance(event, tuple):
            world.arrive(*event)
        elif isinstance(event, int):
            for _ in range(event):
                world.step()
        elif event == "start":
            world.start_admitted()
        elif world.sequences:
            world.end(world.sequences[0 if event == "cancel oldest" else -1])
        world.check()
    for _ in range(300 * len(world.sequences)):
        if not world.sequences:
            break
        world.start_admitted()
        world.step()
        world.check()
    assert not world.sequences


def test_generating_sequences_are_scheduled_first_and_prompts_by_arrival():
    scheduler = Scheduler(16, 8, 12)
    first, second, _ = (start(scheduler, 10) for _ in range(3))
    generating = start(scheduler, 10, num_computed=9)
    sizes = [(sequence, len(chunk.token_ids)) for sequence, chunk in scheduler.plan_step().items()]
    assert sizes == [(generating, 1), (first, 10), (second, 1)]


def test_sequence_does_not_overtake_one_that_waits_for_blocks():
    scheduler = Scheduler(4, 8, 12)
    first, large, small = (start(scheduler, num_tokens) for num_tokens in (32, 48, 1))
    assert list(scheduler.waiting) == [large, small]
    scheduler.remove(first)
    assert (len(large.blocks), len(small.blocks)) == (3, 1)


def test_newest_generating_sequence_is_preempted_and_waits_first_in_line():
    scheduler = Scheduler(3, 8, 12)
    oldest, middle, newest, waiting = (start(scheduler, 16, num_computed=15) for _ in range(4))
    oldest.token_ids.append(0)
    assert set(scheduler.plan_step()) == {oldest, middle}
    assert list(scheduler.waiting) == [newest, waiting]
    assert newest.num_computed == 0
