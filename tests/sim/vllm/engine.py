"""One vLLM instance: vLLM's own engine core, which the world steps, and the calls of its API server."""

import queue
import traceback
from collections import Counter, deque
from concurrent.futures import Future
from functools import partial
from itertools import chain

from vllm.v1.engine import EngineCoreRequestType
from vllm.v1.engine.core import EngineCore, EngineCoreProc, EngineShutdownState

from tests.sim.data_net import Violation
from tests.sim.loop import Process
from tests.sim.vllm.caches import build_config, measure, open_cache
from tests.sim.vllm.device import Device
from tests.sim.vllm.feed import has_wrong_feed
from tests.sim.vllm.model import Sequence
from tests.sim.vllm.plan import MAX_UNITS
from tests.sim.vllm.worker import Executor

_PEER_TURN_SECONDS = 0.02
_STEP_IN_CALL_SECONDS = 0.01
_MAX_TURN_SECONDS = 1.0


class _Core(EngineCoreProc):
    """The engine core without its sockets. A function in its input queue stands for a utility call."""

    def __init__(self, config):
        self.input_queue = queue.Queue()
        self.output_queue = queue.SimpleQueue()
        self._deferred_inputs = deque()
        self.is_in_call = False
        self.engines_running = self.reject_new_requests = self.process_input_queue_block = False
        self.shutdown_state = EngineShutdownState.RUNNING
        EngineCore.__init__(self, config, Executor, collect_stats=False)

    def _initialize_kv_caches(self, config):
        return config.simulated_engine.kv_cache.scheduled

    def _process_engine_step(self):
        if self.is_in_call:  # Time passes only between the world's turns, unless a call steps the engine itself.
            self.vllm_config.simulated_engine.world.loop.run_until(bool, _STEP_IN_CALL_SECONDS)
        return super()._process_engine_step()

    def _handle_client_request(self, kind, request):
        if kind is not None:
            super()._handle_client_request(kind, request)
            return
        self.is_in_call = True
        try:
            request()
        finally:
            self.is_in_call = False


class Engine:
    """An engine's processes.

    Attributes:
        outdated: The requests that held KV when the weights changed.
        present_at_update: All requests that it had then.
        first_starts: The number of tokens that each request had before its first step.
        last_kernels: When the latest step of each request ends on the device.
        last_starts: When each request was last started or resumed.
        token_weights: The weights that have sampled each token, by request and position.
        adopted: The requests that had a token before their first step, with the engine's weights at that time.
        has_padded_prefill: Whether vLLM has scheduled draft tokens with the last token of a prompt to hand off.
        next_turn: When it runs its next step, if it has work.
        blocked_until: The end of its latest long turn, during which the world may have stepped no other engine.
    """

    def __init__(self, world, spec, unit_tokens):
        self.world = world
        self.spec = spec
        self.unit_tokens = measure(spec.config)[0]
        self.process = Process(spec.name, world.loop)
        self.device = Device(world, spec.name)
        self.kv_cache = open_cache(spec.name, spec.config, MAX_UNITS * unit_tokens, spec.room)
        self.model = self.kv_cache.model
        self.model.set_lookahead(spec.lookahead)
        self.model.discard()
        self.config = build_config(spec, world.plan, unit_tokens, self.kv_cache)
        self.config.simulated_engine = self
        self.outdated = set()
        self.present_at_update = set()
        self.failed_loads = set()
        self.first_starts = {}
        self.num_starts = Counter()
        self.last_starts = {}
        self.num_steps = 0
        self.token_weights = {}
        self.adopted = {}
        self.has_padded_prefill = False
        self.last_kernels = {}
        self.next_turn = 0.0
        self.blocked_until = 0.0
        self._idle_seconds = 0.0
        self._listeners = {}
        self.core = self.process.context.copy().run(_Core, self.config)
        self.scheduler = self.core.scheduler
        if spec.num_drafts:
            self.scheduler.num_spec_tokens = self.scheduler.num_lookahead_tokens = spec.num_drafts
            self.scheduler._spec_decode_step_blocks = len(self.kv_cache.scheduled.kv_cache_groups)
            self.core.check_for_draft_tokens = True
        self.workers = self.core.model_executor.workers

    @property
    def weights(self):
        return int(self.workers[0].get_model().weight)

    @property
    def has_work(self):
        core = self.core
        return bool(core.input_queue.queue or core._deferred_inputs or core._idle_state_callbacks or core.has_work())

    @property
    def connectors(self):
        """kvferry's connector in the scheduler and in each rank."""
        connectors = (self.scheduler.connector, *(worker.connector for worker in self.workers))
        children = chain.from_iterable(getattr(each, "sub_connectors", [each]) for each in connectors)
        return [each for each in children if type(each).__name__ == "KvferryConnector"]

    def is_first_rank(self, sibling):
        return sibling in self.workers[0].connector.sub_connectors

    def describe(self, request, tables):
        sequence = Sequence(request.request_id, self.world.inputs[request.request_id], tables, request.num_prompt_tokens)
        sequence.append(list(request.all_token_ids))
        return sequence

    def take_turn(self):
        """Run one iteration of the engine core's loop. Steps that compute nothing become rarer, to save time."""
        started = self.world.loop.time()
        try:
            is_busy = self.process.context.copy().run(self._step)
        except Violation:
            raise
        except Exception as error:
            where = "".join(traceback.format_tb(error.__traceback__)[-3:])
            raise Violation(f"{self.spec.name} dies of {error!r}:\n{where}") from error
        if self.world.loop.time() - started > _MAX_TURN_SECONDS:
            self.blocked_until = self.world.loop.time()
        self._idle_seconds = 0.0 if is_busy else min(1.0, max(0.001, 1.6 * self._idle_seconds))
        self.next_turn = self.world.loop.time() + self._idle_seconds * self.device.random.random()
        while not self.core.output_queue.empty():
            for output in self.core.output_queue.get()[1].outputs:
                if output.new_token_ids and not self.num_starts[output.request_id]:
                    self._observe_adoption(output)
                self._listeners[output.request_id](output)

    def wait_until(self, is_done):
        """Block the engine core. During a long step, the other engine goes on stepping."""
        loop = self.world.loop
        while self.device.step_seconds and not loop.run_until(is_done, _PEER_TURN_SECONDS):
            for other in self.world.engines:
                if other is not self and other.has_work and other.next_turn <= loop.time():
                    other.take_turn()
        loop.run_until(is_done)

    def get_state(self, name):
        """Return the name of a request's status, with a prefix once it has been preempted."""
        request = self.scheduler.requests.get(name)
        return request and f"{'RESUMED_' * bool(request.num_preemptions)}{request.status.name}"

    def observe_output(self, output):
        self.failed_loads |= output.failed_recving
        if output.finished_sending or output.finished_recving:
            self.world.log(f"sent {output.finished_sending} loaded {output.finished_recving}")

    def _observe_adoption(self, output):
        self.adopted[output.request_id] = self.weights
        if output.request_id in self.failed_loads:
            Violation(f"{output.request_id} adopts the token of a failed load")
        if output.finished:
            self.first_starts[output.request_id] = output.prefill_stats.num_cached_tokens

    def observe_step(self, step):
        self.num_steps += 1
        self.last_kernels |= dict.fromkeys(step.num_scheduled_tokens, self.device.record_event().due)
        for new in step.scheduled_new_reqs:
            self.first_starts.setdefault(new.req_id, new.num_computed_tokens)
            self.num_starts[new.req_id] += 1
            params = self.scheduler.requests[new.req_id].kv_transfer_params or {}
            if params.get("do_remote_decode") and new.req_id in step.scheduled_spec_decode_tokens:
                self.has_padded_prefill = True
            self.last_starts[new.req_id] = self.world.loop.time()
        if self.world.is_traced:
            starts = {new.req_id: (new.num_computed_tokens, new.block_ids) for new in step.scheduled_new_reqs}
            news = {"step": step.num_scheduled_tokens, "new": starts, "preempted": step.preempted_req_ids}
            news |= {"finished": step.finished_req_ids}
            self.world.log(" ".join(f"{name} {value}" for name, value in news.items() if value) or "idle")

    def preempt(self, request):
        self.scheduler.running.remove(request)
        self.scheduler._preempt_request(request, 0.0, drop_stale_output=self.scheduler.requires_kv_delivery)

    def overwrite_free_blocks(self):
        pool = self.scheduler.kv_cache_manager.block_pool
        if blocks := pool.get_new_blocks(pool.get_num_free_blocks()):
            discard = partial(self.model.discard, [block.block_id for block in blocks])
            # Such a scheduler promises that no queued kernel uses a free block, so a load may overwrite it at once.
            discard() if self.scheduler.defer_block_free else self.device.launch(0, discard)
            pool.free_blocks(blocks)

    def note_new_weights(self):
        """Call this just before the weights change."""
        self.device.synchronize()
        requests = self.scheduler.requests.items()
        self.present_at_update |= self.scheduler.requests.keys()
        self.outdated |= {name for name, each in requests if each.num_computed_tokens or "REMOTE" in each.status.name}

    def list_leaks(self):
        pool = self.scheduler.kv_cache_manager.block_pool
        found = {"work": self.has_work, "requests": self.scheduler.requests}
        found["held blocks"] = pool.num_gpu_blocks - 1 - pool.get_num_free_blocks()
        found["a cache feed that differs from its pool"] = has_wrong_feed(self.core, pool)
        return [f"{self.spec.name} has {what}" for what, left in found.items() if left]

    def show_blocks(self):
        """Return the number of free blocks, and the state and blocks of each request."""
        manager = self.scheduler.kv_cache_manager
        requests = (f"{name} {self.get_state(name)} {manager.get_block_ids(name)}" for name in self.scheduler.requests)
        return "; ".join((f"{self.spec.name} has {manager.block_pool.get_num_free_blocks()} free blocks", *requests))

    # --- the API server -----------------------------------------------------------------------------------------------

    def submit(self, request, on_output):
        self._listeners[request.request_id] = on_output
        self._put(EngineCoreRequestType.ADD, (request, 0))

    def abort(self, name):
        self.world.log(f"abort {name}")
        self.core.aborts_queue.put([name])
        self._put(EngineCoreRequestType.ABORT, [name])

    async def call(self, function, *arguments):
        """Run a function between two steps, and return its result. A RuntimeError is returned too, as vLLM's API does."""
        answer = self.world.loop.create_future()

        def run():
            self.world.log(f"call {getattr(function, '__name__', '')}{arguments}")
            try:
                result = function(*arguments)
            except RuntimeError as error:
                result = error
            if isinstance(result, Future):
                result.add_done_callback(lambda done: answer.set_result(done.exception() or done.result()))
            else:
                answer.set_result(result)

        self._put(None, run)
        return await answer

    def _put(self, kind, payload):
        self.core.input_queue.put((kind, payload))
        self.next_turn = self._idle_seconds = 0.0

    def _step(self):
        self.core._process_input_queue()
        if not self.core.has_work():
            return False
        if self.device.is_mapped:
            self._apply_pressure()
        return self.core._process_engine_step()

    def _apply_pressure(self):
        """Do what other requests cause: preempt a running request, and overwrite the free blocks."""
        scheduler = self.scheduler
        random = self.device.random
        faults = self.world.faults
        if scheduler.running and random.random() < faults.preemptions:
            victim = random.choice(scheduler.running)
            # Up to vLLM 0.32, a prefill instance also preempts the requests of a step in flight.
            may_preempt = self.spec.role == "kv_producer" or scheduler._request_blocks_can_be_freed(victim)
            if victim.num_preemptions < 2 and may_preempt:
                self.preempt(victim)
        pool = scheduler.kv_cache_manager.block_pool
        if pool.get_num_free_blocks() and self._idle_seconds < 0.01 and random.random() < faults.evictions:
            self.overwrite_free_blocks()
