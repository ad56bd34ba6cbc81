"""Starts the setups of :mod:`tests.sglang.bench.bench_agents`. All get the same flags, apart from those of their store.

Mooncake reads from other servers over TCP, and kvferry through shared memory.
"""

import json
from pathlib import Path

from tests.sglang.support.servers import CPU_ENVIRONMENT, PYTHON, build_hicache_arguments, ports, wait_until

NUM_SERVERS = 3
STORE_BYTES = 256 << 20
_FLAGS = (
    *("--page-size=64", "--enable-cache-report", "--chunked-prefill-size=2048", "--max-running-requests=32"),
    "--hicache-storage-prefetch-policy=timeout",  # SGLang's default, which the tests override.
)
_ENVIRONMENT = {"KVFERRY_TEST_SHORT_ATTENTION": "1", "KVFERRY_TEST_PACE": "0.06 0.0002"}  # The pace of `make bench-agents`.


def _build_store_flags(backend, **settings):
    """Return the HiCache flags of kvferry's servers, with another backend."""
    flags = [each for each in build_hicache_arguments("") if not each.startswith("--hicache-storage-backend")]
    return [*flags, f"--hicache-storage-backend={backend}", f"--hicache-storage-backend-extra-config={json.dumps(settings)}"]


def start_single(servers):
    """Start one server that evicts nothing. Only its tokens are compared, so its steps are not paced."""
    return servers.start_sglang("single", *_FLAGS, "--max-total-tokens=524288", KVFERRY_TEST_SHORT_ATTENTION="1")


def start_instance(servers, name, mode, router, *flags):
    return servers.start_instance(name, mode, *_FLAGS, *flags, router=router, has_store=mode != "decode", **_ENVIRONMENT)


def start_pool(servers, cache):
    """Return a router and its servers. Each sidecar's store has the size of a server's segment of Mooncake's."""
    router = servers.start_router("router")
    pool = []
    for number in range(NUM_SERVERS):
        name = f"pool-{number}"
        port = next(ports)
        announcement = f"--directory={router.directory}", f"--engine-url={port}"
        sidecar = servers.start_sidecar(name, "--pool-bytes=1MiB", f"--store-bytes={STORE_BYTES}", *announcement)
        flags = *build_hicache_arguments(sidecar.socket_dir), *_FLAGS, cache
        pool.append(servers.start_sglang(name, *flags, port=port, KVFERRY_SOCKET_DIR=str(sidecar.socket_dir), **_ENVIRONMENT))
    return router, pool


def start_with_file_store(servers, *flags):
    directory = {"SGLANG_HICACHE_FILE_BACKEND_STORAGE_DIR": str(servers.directory / "pages")}
    return servers.start_sglang("file", *_build_store_flags("file"), *_FLAGS, *flags, **directory, **_ENVIRONMENT)


def start_mooncake_servers(servers, cache):
    """Return servers that share a Mooncake store over TCP. Each copies from its own segment with memcpy."""
    port = next(ports)
    metrics_port = next(ports)
    (program,) = Path(PYTHON).parent.parent.glob("lib/*/site-packages/mooncake/mooncake_master")
    command = [program, "--rpc_address=127.0.0.1", f"--rpc_port={port}", "--metrics_host=127.0.0.1"]
    servers.start("mooncake-master", [*command, f"--metrics_port={metrics_port}"], metrics_port, ready_path="/metrics").wait()
    store = _build_store_flags(
        "mooncake",
        master_server_address=f"127.0.0.1:{port}",
        metadata_server="P2PHANDSHAKE",
        local_hostname="127.0.0.1",
        protocol="tcp",
        global_segment_size=STORE_BYTES,
    )
    environment = _ENVIRONMENT | {"MC_STORE_MEMCPY": "1", "MC_TCP_ENABLE_CONNECTION_POOL": "1"}
    return [servers.start_sglang(f"mooncake-{number}", *store, *_FLAGS, cache, **environment) for number in range(NUM_SERVERS)]


def start_sglang_router(servers, workers, flags):
    """Return SGLang's router over ``workers`` once it is ready. Its default policy is cache-aware."""
    port = next(ports)
    command = [PYTHON, "-m", "sglang_router.launch_router", "--host=127.0.0.1", f"--port={port}", "--log-level=warn"]
    command += ["--prometheus-host=127.0.0.1", f"--prometheus-port={next(ports)}", *flags]
    command += ["--worker-urls", *(each.wait().url for each in workers)]
    router = servers.start("sglang-router", command, port, CPU_ENVIRONMENT).wait()
    wait_until(lambda: _count_healthy(router) == len(workers), "SGLang's router has found its workers")
    return router


def _count_healthy(router):
    return sum(each["is_healthy"] for each in router.get("/workers").json()["workers"])
