"""Audits every request of the simulation: its sketch must equal that of a recomputation, for every cache family.

``python -m tests.sim.vllm.audits FIRST COUNT`` runs those seeds in vLLM's environment. It shows that the audit reads only KV that
belongs to the prompt, whichever way that arrived.
"""

import gc
import os
import sys
from collections import Counter
from dataclasses import replace
from itertools import count

from tests.sim.vllm.__main__ import run  # isort: skip  (It sets the environment for vLLM.)

import torch

from kvferry.common.protocol.audits import KEY_VARIABLE, PARAM, Action, Order
from kvferry.common.protocol.sketches import measure_max_error
from kvferry.workers.audit import keeper, projection
from kvferry.workers.engine_check import intercept
from kvferry.workers.vllm.audit import scheduler
from kvferry.workers.vllm.audit.rank import RankSketcher
from tests.sim.vllm.clients import Clients
from tests.sim.vllm.model import hash_text

_AGAIN, _KEY = "again-", "the audit key"
_numbers, _schedulers = count(), []


def _read_written_words(sketch, sketcher, task, name, group, blocks, cache, table):
    """The symbolic model writes only the first and the last word of a row."""
    cache = cache.clone()
    cache.view(torch.uint8)[..., 4:-4] = 0
    return sketch(sketcher, task, name, group, blocks, cache, table)


def _sketch_on_the_device(sketch, sketcher):
    """Queue the sketch behind the step's kernels, as a real stream does."""

    def launched(tasks):
        later, sketcher.tasks = sketcher.tasks, tasks
        sketch(sketcher)
        sketcher.tasks = later

    if sketcher.tasks:
        sketcher._engine.simulated_engine.device.launch(0, launched, sketcher.tasks)
        sketcher.tasks = ()


def _send_twice(send, clients, engine, name, job, params=None):
    id_, params = str(next(_numbers)), params or {}
    response = send(clients, engine, name, job, params | {PARAM: Order(Action.SKETCH, id_).encode(_KEY)})

    def recompute(_):
        if not (response.is_aborted or params.get("do_remote_decode")):
            again = replace(job, salt=_AGAIN + id_, num_tokens=len(job.earlier) + 2, stop="", has_logprobs=False)
            send(clients, engine, again.salt, again, {PARAM: Order(Action.RECOMPUTE, again.salt).encode(_KEY)})
            clients._world.inputs[again.salt] = hash_text(job.salt, job.adapter)  # Real KV does not depend on the salt.

    response.done.add_done_callback(recompute)
    return response


def _compare(audits):
    """Yield the source and the largest error of each prompt that was computed twice with the same weights."""
    kept = {id_: audit for id_, (_, audit) in audits._kept._kept.items()}
    for id_ in (each for each in kept if _AGAIN + each in kept):
        served, again = (audits._build_sketch(kept[each]) for each in (id_, _AGAIN + id_))
        if served.weights == again.weights and (error := measure_max_error(served.parts, again.parts)) is not None:
            yield served.find_source(len(served.tokens)), error


def main(first, num_seeds):
    os.environ[KEY_VARIABLE] = _KEY
    # Hashes are not reasonable numbers, but their mantissas are.
    intercept(projection, "project", lambda project, pages: project(torch.frexp(pages.nan_to_num(1, 2, 3))[0]))
    intercept(RankSketcher, "_sketch_pages", _read_written_words)
    intercept(RankSketcher, "sketch", _sketch_on_the_device)
    intercept(Clients, "send", _send_twice)
    intercept(scheduler.AuditScheduler, "__init__", lambda init, self, *args: _schedulers.append(self) or init(self, *args))
    scheduler.describe_settings, keeper._MAX_SKETCHES = lambda _: {}, 1000
    sources, num_broken = Counter(), 0
    for seed in range(first, first + num_seeds):
        _schedulers.clear()
        problems = run(seed)
        for source, error in (each for audits in _schedulers for each in _compare(audits)):
            sources[source] += 1
            problems += [f"KV from the {source} is off by {error}"] * (error > 1e-3)
        if problems:
            print(f"seed {seed}: {problems[0]}", flush=True)
            num_broken += 1
    print(f"{num_broken} of {num_seeds} seeds fail; compared prompts: {dict(sources)}")
    gc.enable()
    return bool(num_broken) or not sources


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
