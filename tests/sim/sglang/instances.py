"""An SGLang instance without its API server, whose schedulers run in processes of their own and step only when told to."""

import gc
import multiprocessing
import os
import signal
from contextlib import suppress
from importlib import import_module
from unittest import mock

_FLAGS = (
    "--device=cpu --attention-backend=torch_native --dtype=float32 --page-size=16 --chunked-prefill-size=64 --log-level=error "
    "--max-total-tokens=768 --max-running-requests=6 --num-reserved-decode-tokens=4 --skip-tokenizer-init "
    "--disaggregation-transfer-backend=kvferry --disaggregation-decode-retraction-backup=cpu_tensor"
)
_STEP_SECONDS = 300
_FORKS = multiprocessing.get_context("fork")


def prepare():
    """Import what all schedulers need, before they are forked."""
    import_module("tests.sglang.support.imports")
    gc.freeze()  # Otherwise each scheduler's first collection would copy the whole heap.


class Instance:
    """``violations`` is a queue to which every rank reports. ``frozen_from`` controls the ``StalledReads`` of the last rank."""

    def __init__(self, flags, environment, log):
        self._log = log
        self._connection, theirs = _FORKS.Pipe()
        self.violations = _FORKS.SimpleQueue()
        self.frozen_from = _FORKS.RawValue("b")
        arguments = [*_FLAGS.split(), *flags], environment, log, theirs, self.violations, self.frozen_from
        self._process = _FORKS.Process(target=_host, args=arguments)
        self._process.start()
        theirs.close()

    def step(self, inputs):
        """Run one iteration of the event loop with ``inputs``. Return its outputs, and whether the instance is then idle."""
        with suppress(EOFError, OSError):
            self._connection.send(inputs)
            if self._connection.poll(_STEP_SECONDS):
                return self._connection.recv()
        raise AssertionError(f"a scheduler has ended or hangs:\n{self._log.read_text()[-4000:]}")

    def kill(self):
        os.killpg(self._process.pid, signal.SIGKILL)
        self._process.join()


def _host(flags, environment, log, connection, violations, frozen_from):
    from sglang.srt.disaggregation.common.conn import CommonKVBootstrapServer
    from sglang.srt.entrypoints import engine
    from sglang.srt.managers.scheduler import run_scheduler_process
    from sglang.srt.runtime_context import publish
    from sglang.srt.server_args import PortArgs, prepare_server_args

    os.setpgid(0, 0)
    os.dup2(os.open(log, os.O_CREAT | os.O_WRONLY | os.O_APPEND), 2)
    os.environ.update(environment)
    args = prepare_server_args(flags)
    args.resolve_once()
    engine._set_envs_and_config(args)
    args.check_server_args()
    publish(args, role="tokenizer")
    _take_control(connection, violations, frozen_from)
    if "--kv-cache-dtype=fp8_e4m3" in flags:  # On a CPU, SGLang builds that pool only for a kernel that needs AMX.
        configurator = import_module("sglang.srt.mem_cache.kv_cache_configurator")
        configurator.current_platform = mock.Mock(wraps=configurator.current_platform, is_cpu=lambda: False)
    if any("index_head_dim" in flag for flag in flags):  # Sparse models need a GPU, so a dense one gets their pool.
        configurator = import_module("sglang.srt.mem_cache.kv_cache_configurator")
        configurator.is_deepseek_dsa = lambda _: True
        configurator.get_dsa_index_head_dim = lambda config: config.index_head_dim
        configurator._should_elide_dsa_index_k = lambda *_, **__: False
    started, _ = engine.Engine._launch_scheduler_processes(args, PortArgs.init_new(args), run_scheduler_process)
    connection.close()
    started.wait_for_ready()
    if args.disaggregation_mode == "prefill":
        _ = CommonKVBootstrapServer("127.0.0.1", args.disaggregation_bootstrap_port)
    multiprocessing.parent_process().join()
    os.killpg(0, signal.SIGKILL)


def _take_control(connection, violations, frozen_from):
    """Replace the schedulers' sockets and their model."""
    from sglang.srt.managers.io_struct import (
        AbortReq,
        BatchTokenIDOutput,
        FlushCacheReqOutput,
        row_output_ids,
        unwrap_from_pickle,
    )
    from sglang.srt.managers.schedule_batch import ScheduleBatch
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.managers.scheduler_components.output_sender import SenderWrapper
    from sglang.srt.runtime_context import get_parallel, get_serving

    from kvferry.common.protocol.audits import PARAM
    from kvferry.workers.engine_check import intercept
    from kvferry.workers.sglang.compat import moves
    from kvferry.workers.sglang.request.tracker import TRAIL_KEY
    from tests.sim.sglang.model import Model
    from tests.sim.sglang.prefixes import EarlyPrefixes
    from tests.sim.sglang.stalls import StalledReads

    import_module("kvferry.workers.sglang.handoff.moves")._OFFER_SECONDS = 40  # A plan can pause an instance for many slow ticks.
    outputs = []
    run_event_loop = Scheduler.run_event_loop

    def send_output(sender, output, recv_obj=None):
        if sender.socket is None:
            return
        if isinstance(output, BatchTokenIDOutput):
            custom = unwrap_from_pickle(output.customized_info) or {}
            outputs.extend(("sketch", [], each[0]) for each in custom.get(PARAM, ()) if each and each[0])
            reports = custom.get(TRAIL_KEY, ())
            outputs.extend(("report", name, each[-1]) for name, each in zip(output.rids, reports, strict=False) if each)
            rows = enumerate(zip(output.rids, output.finished_reasons, strict=True))
            outputs.extend((name, list(row_output_ids(output, index)), reason) for index, (name, reason) in rows)
            details = [each.cached_tokens_details or {} for each in output.request_stats or () if each]
            outputs.extend(("store hit", [], None) for each in details if each.get("storage"))
        elif isinstance(output, AbortReq) and (offer := moves._read(output)):
            outputs.append(("offer", [], offer))
        elif isinstance(output, AbortReq):
            outputs.append((output.rid, [], output.finished_reason or {"type": "abort"}))
        elif isinstance(output, FlushCacheReqOutput):
            outputs.append(("flush", [], {"type": output.success}))

    def run(scheduler):
        model = Model(scheduler, violations.put)
        run_batch = scheduler.run_batch
        parallel = get_parallel()
        has_stepped = False

        is_last = (parallel.pp_rank + 1, parallel.tp_rank + 1) == (parallel.pp_size, parallel.tp_size)
        stalled = StalledReads(frozen_from) if is_last else None

        def release(original, request, *arguments, **options):
            if stalled and stalled.has_room(request.bootstrap_room):
                violations.put(f"{request.rid} is freed while a read can write it")
            return original(request, *arguments, **options)

        def check_memory(original, *arguments, **options):
            fits = original(*arguments, **options)
            if is_first and not fits:
                outputs.append(("memory shortage", [], None))
            return fits

        is_first = not (parallel.pp_rank or parallel.tp_rank)
        intercept(scheduler.request_retirer, "release", release)
        intercept(ScheduleBatch, "check_decode_mem", check_memory)

        def run_with_prompts(batch, *arguments, **options):
            if stalled:
                stalled.scribble()
            model.prompts = {each.rid: tuple(each.origin_input_ids) for each in batch.reqs}
            if is_first and batch.forward_mode.is_decode():
                for request, length in zip(batch.reqs, batch.seq_lens.tolist(), strict=True):
                    num_tokens = length + 1 - len(request.origin_input_ids)
                    outputs.append(("step", request.rid, (num_tokens, get_serving().weight_version)))
            return run_batch(batch, *arguments, **options)

        def pull(_):
            nonlocal has_stepped
            if has_stepped:
                connection.send((outputs, scheduler.is_fully_idle()))
                outputs.clear()
            has_stepped = True
            return connection.recv()

        scheduler.run_batch = run_with_prompts
        scheduler.tp_worker.model_runner.model.forward = model.forward
        if scheduler.disaggregation_mode.value == "prefill":
            EarlyPrefixes(scheduler, model, violations.put, lambda name: outputs.append((name, [], None)))
        if is_first:
            type(scheduler.request_receiver)._pull_raw_reqs = pull
        gc.freeze()  # Each flush of the cache runs a full collection.
        run_event_loop(scheduler)

    SenderWrapper.send_output = send_output
    Scheduler.run_event_loop = run
