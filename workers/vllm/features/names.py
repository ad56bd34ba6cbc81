"""The places in which parts are checked and started, and the prefixes of the names that several declarations use."""

from enum import StrEnum


class Place(StrEnum):
    LAUNCHER = "launcher"
    API_SERVER = "API server"
    CONNECTOR = "connector"
    """Every process that imports the connector."""
    CACHE_LAYOUT = "cache layout"
    """The engine core, before it allocates a KV cache on GPUs."""
    SCHEDULER = "scheduler"
    WORKER = "worker"
    # The following are checked only where they apply.
    GPU_WORKER = "vLLM's own worker"
    V1_RUNNER = "V1 model runner"
    CASCADE = "cascade attention"
    CHECKSUMS = "KV checksums"
    REMAPPING = "extensible cache"
    CPU_ATTENTION = "attention on CPUs"
    MAMBA = "Mamba layers"


OURS = "kvferry.workers.vllm."

ASYNC_LLM = "vllm.v1.engine.async_llm:AsyncLLM."
CACHES = "vllm.v1.kv_cache_interface:"
CACHE_CONFIG = "vllm.config:CacheConfig."
CACHE_MANAGER = "vllm.v1.core.kv_cache_manager:KVCacheManager."
CONFIG = "vllm.config:VllmConfig."
CONNECTORS = "vllm.distributed.kv_transfer.kv_connector."
CORE = "vllm.v1.engine.core:EngineCore."
CORE_CLIENT = "vllm.v1.engine.core_client:AsyncMPClient."
CORE_PROCESS = "vllm.v1.engine.core:EngineCoreProc."
ENGINE = "vllm.v1.engine:"
MANAGERS = "vllm.v1.core.single_type_kv_cache_manager:"
MODEL_CONFIG = "vllm.config:ModelConfig."
OUTPUT_PROCESSOR = "vllm.v1.engine.output_processor:OutputProcessor."
PARALLEL_CONFIG = "vllm.config:ParallelConfig."
POOL = "vllm.v1.core.block_pool:BlockPool."
REQUEST = "vllm.v1.request:Request."
REQUEST_STATE = "vllm.v1.engine.output_processor:RequestState."
RESPONSES = "vllm.entrypoints.openai.responses."
SAMPLING = "vllm.sampling_params:SamplingParams."
SCHEDULER = "vllm.v1.core.sched.scheduler:Scheduler."
SCHEDULER_INTERFACE = "vllm.v1.core.sched.interface:SchedulerInterface."
STATUS = "vllm.v1.request:RequestStatus."
STEP = "vllm.v1.core.sched.output:SchedulerOutput."
WORKER = "vllm.v1.worker.gpu_worker:Worker."
WORKER_BASE = "vllm.v1.worker.worker_base:WorkerBase."

APP_STATE = "starlette.datastructures:State."
"""No class declares what vLLM puts into its application's state. Such names are optional, and probed when a feature starts."""
