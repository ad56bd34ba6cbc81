"""Fits the audit's kernels to the simulated device and the symbolic model."""

import os
from contextlib import ExitStack, contextmanager
from functools import partial
from unittest import mock

import numpy as np
import torch

from kvferry.common.protocol.audits import KEY_VARIABLE
from kvferry.workers.audit import jobs, keeper, projection, replies
from kvferry.workers.vllm.audit import layers, rank, scheduler
from kvferry.workers.vllm.compat import audit as compat
from tests.sim.vllm.model import Model

KEY = "the audit key"


def wrap(target, name, handler):
    """Return a patch under which ``handler`` gets the original function and its arguments."""
    original = getattr(target, name)
    return mock.patch.object(target, name, lambda *args, **kwargs: handler(original, *args, **kwargs))


def _write_with_noise(random, write, model, sequence, key, start, end):
    """Give each row a second word that differs between computations, as rounding does."""
    write(model, sequence, key, start, end)
    noise = np.uint32(random.getrandbits(32))
    first_words = slice(None, None, 1 if model._drafts else 2)
    for rows in model._rows:
        if rows._group.prefix_cacheable:
            positions = np.arange(rows.skip_replayed(sequence, start, model._replay_tokens), end)
            offsets = rows._locate(sequence, positions, skips_null=True)[1]
            rows._words[rows._offsets[first_words] + offsets + 1] = noise


def _decode_first_words(find_decoder, *layer):
    """Only the first word of a row is the same in all computations."""

    def decode_first(rows):
        rows[..., 4:] = 0
        return decode(rows)

    decode = find_decoder(*layer)
    return decode and decode_first


def _copy_on_the_device(copy, pages):
    if pages.layers:
        pages.layers[0]._engine.simulated_engine.device.launch(0, copy, pages)


def _sketch_on_the_device(sketch, sketcher):
    """Queue the work behind the step's kernels, as a real stream does."""
    rank.advance = lambda running: sketcher._engine.simulated_engine.device.launch(0, jobs.advance, list(running))
    sketch(sketcher)


@contextmanager
def replace_audit_edges(world):
    random = world.make_random("audit edges")
    has_plain_pages = random.random() < 0.8
    patches = (
        mock.patch.dict(os.environ, {KEY_VARIABLE: KEY}),
        mock.patch.object(keeper, "_MAX_SKETCHES", 1000),
        mock.patch.object(jobs, "STEP_UNITS", random.choice((jobs.STEP_UNITS, 50, 200))),
        mock.patch.object(replies, "_REPLY_BYTES", random.choice((1 << 14, 1 << 20))),
        mock.patch.object(scheduler, "describe_host", dict),
        mock.patch.object(scheduler, "find_port_rate", float),
        mock.patch.object(compat, "describe_settings", return_value={}),
        mock.patch.object(layers, "has_plain_pages", return_value=has_plain_pages),
        mock.patch.object(rank, "advance", None),
        wrap(compat, "find_decoder", _decode_first_words),
        # Hashes are not reasonable numbers, but their mantissas are.
        wrap(projection, "project", lambda project, pages: project(torch.frexp(pages.float().nan_to_num(1, 2, 3))[0])),
        wrap(layers.SpanPages, "copy", _copy_on_the_device),
        wrap(rank.RankSketcher, "sketch", _sketch_on_the_device),
        wrap(Model, "_write", partial(_write_with_noise, random)),
    )
    with ExitStack() as stack:
        for patch in patches:
            stack.enter_context(patch)
        yield
