"""verl's checkpoint-engine manager and workers move weights through the kvferry backend."""

import asyncio
import hashlib
import json
import os
import sys
import warnings
from collections import Counter
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import torch

from kvferry.errors import ConfigError, PeerUnavailableError

with warnings.catch_warnings(action="ignore"):
    import ray
    from verl.checkpoint_engine import CheckpointEngineManager, CheckpointEngineRegistry, CheckpointEngineWorker
    from verl.single_controller.base.decorator import Dispatch, register
    from verl.single_controller.ray import RayClassWithInitArgs, RayWorkerGroup
    from verl.utils.import_utils import import_external_libs
    from verl.workers.config import CheckpointEngineConfig, RolloutConfig

    from kvferry.workers.stacks.verl import plan_parents

from tests.fakes.vllm import free_port

pytestmark = pytest.mark.filterwarnings("ignore")

BUCKET_BYTES = 1 << 20
CONFIG = CheckpointEngineConfig(
    backend="kvferry",
    custom_backend_module="kvferry.workers.stacks.verl",
    update_weights_bucket_megabytes=1,
    engine_kwargs={"kvferry": {"timeout": 120}},
)


def make_weights(step):
    """Yield several buckets of tensors. As with a trainer that gathers shards, the layers reuse one buffer."""
    generator = torch.Generator().manual_seed(step)
    buffer = torch.empty(300, 256)
    for layer in range(7):
        yield f"layers.{layer}", buffer.normal_(generator=generator)
    yield "larger than a bucket", torch.randn(3000, 1024, generator=generator).bfloat16()
    yield "transposed", torch.nn.Parameter(torch.randn(5, 7, generator=generator)).T
    yield "fp8", torch.randn(64, generator=generator).to(torch.float8_e4m3fn)
    yield "scalar", torch.tensor(step)
    yield "empty", torch.empty(0, 4)


def describe(weights):
    def digest(tensor):
        return hashlib.sha256(tensor.detach().reshape(-1).view(torch.uint8).numpy()).hexdigest()

    return [f"{name} {tensor.dtype} {tensor.shape} {digest(tensor)}" for name, tensor in weights]


async def collect(weights):
    """Keep every tensor until the update has ended, as a loader may."""
    return describe([pair async for pair in weights])


class Trainer:
    """The calls that verl's actor worker makes, without a model."""

    def __init__(self):
        import_external_libs(CONFIG.custom_backend_module)
        options = CONFIG.engine_kwargs["kvferry"]
        self.engine = CheckpointEngineRegistry.new("kvferry", is_master=True, bucket_size=BUCKET_BYTES, **options)

    @register(dispatch_mode=Dispatch.ONE_TO_ALL, blocking=False)
    async def update_weights(self, global_steps, mode):
        return await self.engine.send_weights(make_weights(global_steps), global_steps=global_steps)

    @register(dispatch_mode=Dispatch.DP_COMPUTE, blocking=False)
    def execute_checkpoint_engine(self, method, *args, **kwargs):
        return getattr(self.engine, method)(*args, **kwargs)


class Loader:
    """Takes the place of the adapter to an inference server."""

    def __init__(self, folder):
        self.folder = folder

    async def update_weights(self, weights, global_steps, wire_format):
        (self.folder / f"{os.environ['RANK']}-{global_steps}").write_text(json.dumps(await collect(weights)))


@pytest.fixture
def _ray_cluster(tmp_path, monkeypatch):
    # Without this file Ray queries cloud metadata services, even if its usage statistics are off.
    (tmp_path / "ray_bootstrap_config.yaml").write_text("{}")
    monkeypatch.setenv("HOME", str(tmp_path))
    ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])  # Ray's workers cannot import this file.
    ray.init(address="local", num_cpus=1, include_dashboard=False, object_store_memory=100 << 20)
    yield
    ray.shutdown()


@pytest.fixture
async def create():
    """Return a function that creates a backend in this process."""
    engines = []

    def create(**options):
        engines.append(CheckpointEngineRegistry.new("kvferry", **{"bucket_size": BUCKET_BYTES, "timeout": 60, **options}))
        return engines[-1]

    yield create
    await asyncio.gather(*(engine.close() for engine in engines))


def connect(trainers, workers, hosts=()):
    """Prepare an update as verl's manager does. ``hosts`` replaces the hosts that the rollout workers report."""
    metadata = [engine.prepare() for engine in (*trainers, *workers)]
    for each, host in zip(metadata[len(trainers) :], hosts, strict=False):
        each["host"] = host
    topology = trainers[0].build_topology(len(trainers), len(workers), metadata)
    for engines, arguments in zip((trainers, workers), topology, strict=True):
        for number, engine in enumerate(engines):
            engine.init_process_group(**{name: values[number] for name, values in arguments.items()})


@pytest.mark.timeout(600)
@pytest.mark.usefixtures("_ray_cluster")
def test_verl_checkpoint_manager_updates_rollout_workers_on_ray(tmp_path):
    group = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "GLOO_SOCKET_IFNAME": "lo"}
    workers = [
        ray.remote(CheckpointEngineWorker)
        .options(runtime_env={"env_vars": group | {"RANK": str(rank)}})
        .remote(RolloutConfig(name="vllm", checkpoint_engine=CONFIG), None, Loader(tmp_path))
        for rank in range(2)
    ]
    trainer = ray.remote(Trainer)
    trainers = RayWorkerGroup(worker_handles=[trainer.remote()], ray_cls_with_init=RayClassWithInitArgs(trainer))
    controls = ("abort_all_requests", "release_kv_cache", "resume_kv_cache", "resume_generation")
    manager = CheckpointEngineManager(
        CONFIG, trainers, [SimpleNamespace(workers=workers, **dict.fromkeys(controls, AsyncMock()))]
    )
    for step in (1, 2):
        manager.update_weights(global_steps=step)
        for rank in range(2):
            assert json.loads((tmp_path / f"{rank}-{step}").read_text()) == describe(make_weights(step))


async def test_workers_relay_weight_buckets_and_all_trainer_ranks_gather_every_tensor(create):
    trainers = [create(is_master=True), create()]
    workers = [create() for _ in range(3)]
    connect(trainers, workers, hosts="aab")
    sources = [make_weights(3) for _ in trainers]
    sending = [trainer.send_weights(source) for trainer, source in zip(trainers, sources, strict=True)]
    results = await asyncio.gather(*(collect(worker.receive_weights()) for worker in workers), *sending)
    assert results[:3] == [describe(make_weights(3))] * 3
    assert next(sources[1], None) is None


async def test_a_failure_on_either_side_fails_the_other_and_the_next_update_works(create):
    trainer = create(is_master=True)
    worker = create()

    def fail_to_gather():
        yield from make_weights(1)
        raise MemoryError("the GPU is full")

    async def stop_loading():
        weights = worker.receive_weights()
        await anext(weights)
        await weights.aclose()

    connect([trainer], [worker])
    sent, received = await asyncio.gather(
        trainer.send_weights(fail_to_gather()), collect(worker.receive_weights()), return_exceptions=True
    )
    assert isinstance(sent, MemoryError)
    assert isinstance(received, PeerUnavailableError)
    assert "the GPU is full" in str(received)

    connect([trainer], [worker])
    with pytest.raises(PeerUnavailableError, match=r"(?s)rollout worker 0 .*stopped early"):
        await asyncio.gather(trainer.send_weights(make_weights(1)), stop_loading())

    connect([trainer], [worker])
    _, received = await asyncio.gather(trainer.send_weights(make_weights(2)), collect(worker.receive_weights()))
    assert received == describe(make_weights(2))


async def test_receiving_weights_times_out_if_the_trainer_sends_nothing(create):
    worker = create(timeout=0.5)
    connect([create(is_master=True)], [worker])
    with pytest.raises(PeerUnavailableError, match="the trainer did not pass on bucket 0"):
        await collect(worker.receive_weights())


@pytest.mark.parametrize("options", [{"bucket_size": 0}, {"timeout": 0}, {"timeout": "1m"}])
async def test_verl_checkpoint_engine_refuses_a_bucket_size_or_timeout_that_is_not_a_positive_number(create, options):
    with pytest.raises(ConfigError, match="positive"):
        create(**options)


def test_weight_bucket_enters_each_host_once_and_leaves_it_at_most_twice():
    hosts = ["trainer", *(f"host{number % 9}" for number in range(72)), "trainer"]
    edges = list(enumerate(plan_parents(hosts), 1))
    assert all(parent < rank for rank, parent in edges)
    remote = [(hosts[parent], hosts[rank]) for rank, parent in edges if hosts[parent] != hosts[rank]]
    assert sorted(target for _, target in remote) == sorted(set(hosts) - {"trainer"})
    assert max(Counter(source for source, _ in remote).values()) == 2
