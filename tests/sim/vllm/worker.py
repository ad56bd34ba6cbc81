"""vLLM's executor and workers, around vLLM's own ``ActiveKVConnector`` and the symbolic model."""

from collections import deque
from contextlib import contextmanager, suppress
from functools import cache, partial
from types import SimpleNamespace
from unittest import mock

import torch
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.v1.executor import abstract
from vllm.v1.outputs import DraftTokenIds, ModelRunnerOutput
from vllm.v1.worker.gpu import kv_connector

from kvferry.workers.vllm.cache import rank
from kvferry.workers.vllm.roles import worker as worker_role
from tests.sim.control_net import TICK
from tests.sim.data_net import Violation
from tests.sim.vllm.caches import INITIAL_WEIGHTS
from tests.sim.vllm.model import Sequence, sample


class _Weights:
    """A model with one parameter."""

    def __init__(self):
        self.weight = torch.tensor([INITIAL_WEIGHTS])
        self.is_mapped = True

    def named_parameters(self):
        if not self.is_mapped:
            Violation("the weights of a sleeping engine are read")
        return [("weight", self.weight)]

    def load_weights(self, weights):
        for _, tensor in weights:
            self.weight.copy_(tensor)
        return {"weight"}


class _Adapters:
    def __init__(self, config):
        self.lora_config = config
        self._loaded = set()

    def list_adapters(self):
        return self._loaded

    def activate(self, request):
        if request.lora_int_id not in self._loaded:
            self._load_adapter(request)
            self._loaded.add(request.lora_int_id)

    def _load_adapter(self, lora_request):
        pass


class _PendingOutput:
    """vLLM's ``AsyncModelRunnerOutput``."""

    def __init__(self, output):
        self._output = output

    def get_output(self):
        return self._output


class WorkerBase:
    """One rank. The connector finds it on the call stack by this name."""

    def __init__(self, engine, topology):
        self.vllm_config = engine.config
        self.model_runner = SimpleNamespace(lora_manager=_Adapters(engine.config.lora_config), sample_tokens=_PendingOutput)
        self.model_runner.sample = lambda *_: None  # The symbolic model computes no NaN.
        self._engine = engine
        self._topology = topology
        self._model = _Weights()

    def initialize(self, cache_config, tensors):
        topology = self._topology
        stages = self._engine.kv_cache.stages
        groups = [SimpleNamespace(rank_in_group=each) for each in (topology.tp_rank, topology.pp_rank, topology.pcp_rank)]

        def gather(own, count):
            stages[topology.pp_rank] = own
            return [stages[stage] for stage in range(count)]

        self.connector = KVConnectorFactory.create_connector(self.vllm_config, KVConnectorRole.WORKER, cache_config)
        worker_role.get_process_groups = lambda: groups
        rank.gather_stages = gather
        kv_connector.get_kv_transfer_group = lambda: self.connector
        if hasattr(kv_connector, "create_kv_checksum_worker"):
            self._replace_checksum_kernels()
            self.hooks = kv_connector.ActiveKVConnector(self.vllm_config, cache_config, tensors, output_copy_stream=None)
        else:
            self.hooks = kv_connector.ActiveKVConnector(self.vllm_config, tensors)

    def _replace_checksum_kernels(self):
        from tests.sim.vllm import checksums

        def create_worker(_, *cache):
            return checksums.create_worker(self._engine, self._topology, *cache) if self._engine.spec.has_checksums else None

        kv_connector.create_kv_checksum_worker = create_worker
        kv_connector.KVChecksumCopy = checksums.copy_to_host
        kv_connector.current_stream = lambda: None

    def compile_or_warm_up_model(self):
        pass

    def get_model(self):
        return self._model

    def get_kv_connector_handshake_metadata(self):
        metadata = self.connector.get_handshake_metadata()
        return metadata and {(self._topology.pp_rank, self._topology.tp_rank): metadata}

    def apply_model(self, function):
        return function(self._model)

    def reload_weights(self, weights_iterator=None, weights_path=None, is_checkpoint_format=True):
        self._model.load_weights(weights_iterator)

    def add_lora(self, request):
        self.model_runner.lora_manager.list_adapters().discard(request.lora_int_id)
        self.model_runner.lora_manager.activate(request)

    def sleep(self, level):
        self.connector.unregister_kv_caches()
        self._model.is_mapped = self._engine.device.is_mapped = False
        self._engine.model.discard()
        if level == 2:
            self._model.weight.zero_()

    def wake_up(self, tags=None):
        self._model.is_mapped |= tags is None or "weights" in tags
        if tags is None or "kv_cache" in tags:
            self._engine.device.is_mapped = True
            self.connector.restore_kv_caches()

    def synchronize_device(self):
        pass

    reset_mm_cache = reset_encoder_cache = synchronize_device


class _Output:
    """The future of a step. While the engine core polls it, it also accepts new requests and aborts."""

    def __init__(self, engine, collect):
        self._engine = engine
        self._collect = cache(collect)
        self.is_done = False

    def poll(self):
        return self.is_done

    def wait_briefly(self, inputs, _):
        self._engine.wait_until(lambda: inputs or self.is_done)

    def result(self):
        self._engine.wait_until(self.poll)
        return self._collect()


class Executor(abstract.Executor):
    """Calls the hooks of all ranks at once, and queues the step's kernels."""

    def _init_executor(self):
        self._engine = engine = self.vllm_config.simulated_engine
        self._sequences = {}
        self._random = engine.world.make_random(f"polls {engine.spec.name}")
        # The V1 model runner samples after the connector's hooks, so a prompt's KV can overtake its first token.
        self._sampling_seconds = 0.02 if engine.world.plan.seed % 3 == 2 and engine.spec.name == "p" else 0
        self._is_in_call = False
        self._unsent = deque()
        self.workers = []
        for topology, cache_config, tensors in engine.model.ranks:
            if topology.pp_size > len(engine.kv_cache.stages):  # Stages learn of each other's layers, which needs two passes.
                with suppress(KeyError), mock.patch.object(rank.RankCache, "_find_storable_layout", side_effect=KeyError):
                    WorkerBase(engine, topology).initialize(cache_config, tensors)
        for topology, cache_config, tensors in engine.model.ranks:
            self.workers.append(WorkerBase(engine, topology))
            self.workers[-1].initialize(cache_config, tensors)
        self.collective_rpc("compile_or_warm_up_model")

    def check_health(self):
        pass

    def collective_rpc(self, method, timeout=None, args=(), kwargs=None, non_block=False):
        self._engine.device.synchronize()
        with self._call():
            if callable(method):
                return [method(worker, *args, **kwargs or {}) for worker in self.workers]
            return [getattr(worker, method)(*args, **kwargs or {}) for worker in self.workers]

    def execute_model(self, step, non_block):
        loop = self._engine.world.loop
        with self._call():
            outputs, takers = self._execute(step)
        for worker in self.workers:  # The output waits for all kernels, which include those of the checksums.
            worker.hooks._kv_checksums = None
        self._engine.observe_step(step)
        self._output = _Output(self._engine, partial(self._collect, outputs))
        due = self._engine.device.record_event().due
        sampling = zip(self.workers, outputs, strict=True) if step.num_scheduled_tokens else ()
        pending = [worker.model_runner.sample_tokens(output) for worker, output in sampling]
        self._unsent.append((self._output, pending, takers))
        if due > loop.time():
            for worker in self.workers:  # The last poll of some ranks is early, so that ranks report with different steps.
                is_early = worker is not self.workers[0] and self._random.random() < 0.3
                is_early &= not self._engine.device.step_seconds  # Real ranks poll every 0.4 ms.
                loop.call_at(self._random.uniform(loop.time(), due) if is_early else due - TICK / 2, self._poll, worker)
            loop.call_at(due, self._send_output)
        elif len(self._unsent) > 1:
            loop.call_soon(self._send_output)
        else:
            self._send_output()
        return self._output

    @contextmanager
    def _call(self):
        """Keep the workers' threads from polling. A hook may block, and simulated time then passes."""
        self._is_in_call = True
        try:
            yield
        finally:
            self._is_in_call = False

    def _poll(self, worker):
        if not self._is_in_call and worker.hooks.next_poll_time() is not None:
            started_at = self._engine.world.loop.time()
            worker.hooks.poll()
            if self._engine.world.loop.time() != started_at:
                Violation("a poll sleeps")

    def _send_output(self):
        """Do what the workers' output threads do when a step's kernels have ended."""
        future, pending, takers = self._unsent.popleft()
        for worker, each, take in zip(self.workers, pending, takers, strict=False):
            output = each.get_output()
            worker.hooks._model_thread = None
            if take is not None:
                take(output)
        future.is_done = True

    def _collect(self, outputs):
        output = self.kv_output_aggregator.aggregate(outputs)
        self._engine.observe_output(output.kv_connector_output)
        return output

    def _execute(self, step):
        engine = self._engine
        device = self._engine.device
        batch = self._update_sequences(step)
        sampled = []
        self._scheduled = list(step.num_scheduled_tokens)
        if step.new_block_ids_to_zero:
            device.launch(0, engine.model.zero, step.new_block_ids_to_zero)
        if step.kv_cache_block_copies:
            device.launch(0, engine.model.copy, step.kv_cache_block_copies)
        if batch:
            for worker in self.workers:
                for request in filter(None, (each.lora_request for each in step.scheduled_new_reqs)):
                    worker.model_runner.lora_manager.activate(request)
                worker.hooks.pre_forward(step)
            device.launch(device.step_seconds or device.random.random() * engine.spec.step_seconds, self._forward, batch, sampled)
            results = [worker.hooks.post_forward(step.finished_req_ids) for worker in self.workers]
            if self._sampling_seconds:
                device.launch(self._sampling_seconds, lambda: None)
            outputs = [ModelRunnerOutput(list(step.num_scheduled_tokens), sampled, kv_connector_output=each) for each in results]
            return outputs, [worker.hooks.transfer_results_taker() for worker in self.workers]
        outputs = [worker.hooks.no_forward(step) for worker in self.workers]
        outputs[0] = ModelRunnerOutput([], kv_connector_output=outputs[0].kv_connector_output)
        return outputs, ()

    def sample_tokens(self, *_, **__):
        return self._output

    def take_draft_token_ids(self):
        return DraftTokenIds(self._scheduled, [[0] * self._engine.spec.num_drafts for _ in self._scheduled])

    def _forward(self, batch, sampled):
        """Accept a random number of each request's draft tokens. The others leave wrong KV behind."""
        engine = self._engine
        spans = []
        if not engine.device.is_mapped:
            Violation("a sleeping engine computes")
        for sequence, start, end, num_drafts in batch:
            first = min(start, sequence.num_tokens - 1)  # An asynchronous scheduler assumes that all drafts are accepted.
            last = first + end - start
            accepted = []
            for _ in range(engine.device.random.randint(0, num_drafts)):
                accepted.append(sample(int(sequence.hashes[sequence.num_tokens])))
                sequence.append(accepted[-1:])
            spans.append((sequence, first, last - num_drafts + len(accepted)))
            sampled.append(accepted)
            if num_drafts:
                engine.model.spoil(sequence, spans[-1][2], last)
        for tokens, more in zip(sampled, engine.model.forward(spans, engine.weights, engine.outdated), strict=True):
            tokens.extend(more)
        for (sequence, *_), tokens in zip(spans, sampled, strict=True):
            for position in range(sequence.num_tokens - len(tokens), sequence.num_tokens):
                engine.token_weights[sequence.name, position] = engine.weights

    def _update_sequences(self, step):
        """Return each scheduled sequence, the tokens [start, end) that the step computes, and how many of them are drafts."""
        for name in step.finished_req_ids:
            self._sequences.pop(name, None)
        starts = {}
        cached = step.scheduled_cached_reqs
        for new in step.scheduled_new_reqs:
            inputs = self._engine.world.inputs[new.req_id]
            tables = [*map(list, new.block_ids)]
            sequence = self._sequences[new.req_id] = Sequence(new.req_id, inputs, tables, new.prompt_len, new.replay_start)
            sequence.append(list(new.prefill_token_ids))
            sequence.num_final = new.num_computed_tokens
            if len(allowed := new.sampling_params.allowed_token_ids or ()) == 1:
                sequence.forced_token = allowed[0]
            starts[new.req_id] = new.num_computed_tokens
        for name, tables, start in zip(cached.req_ids, cached.new_block_ids, cached.num_computed_tokens, strict=True):
            starts[name] = start
            for table, blocks in zip(self._sequences[name].tables, tables or (), strict=False):
                table.extend(blocks)
        drafts = step.scheduled_spec_decode_tokens
        return [
            (self._sequences[name], starts[name], starts[name] + count, len(drafts.get(name, ())))
            for name, count in step.num_scheduled_tokens.items()
        ]
