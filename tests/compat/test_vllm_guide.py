"""Checks the command lines and connector settings in version 0.1.0's docs/start/vllm.md, without vLLM."""

import contextlib
import json
import re
import socket
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest

from kvferry.types import Role
from kvferry.workers.vllm.carrier import Carrier
from kvferry.workers.vllm.settings import settings_of
from tests.compat import routes
from tests.fakes.vllm import free_port
from tests.support.daemons import LAYOUT, worker_info

GIB = 1 << 30
UP = "up --engine vllm --model ~/models/my-llama --pool-bytes 2GiB"
BENCH = "bench vllm --model ~/models/my-llama --pool-bytes 2GiB"
PREFILL = "daemon --node=prefill --socket-dir=/run/kvferry/prefill --directory=HOST:7000 --pool-bytes=2GiB"
RANK = "daemon --node=prefill-1 --socket-dir=/run/kvferry/prefill-1 --directory=HOST:7000 --pool-bytes=1GiB"
STORE = (
    "daemon --node=store-a --socket-dir=/run/kvferry/store-a --directory=HOST:7000 --pool-bytes=8GiB"
    " --disk-dir=/var/lib/kvferry/store-a"
)
ROUTER = "router --prefill http://127.0.0.1:8100 --decode http://127.0.0.1:8200"
COMMANDS = {
    UP: {"engine": "vllm", "pool_bytes": 2 * GIB},
    f"{UP} --dtype bfloat16 --store-bytes 8GiB --disk-dir /var/lib/kvferry": {"dtype": "bfloat16", "store_bytes": 8 * GIB},
    PREFILL: {"node": "prefill", "socket_dir": "/run/kvferry/prefill", "directory": "HOST:7000", "pool_bytes": 2 * GIB},
    PREFILL.replace("HOST", "redis://HOST"): {"directory": "redis://HOST:7000"},
    RANK: {"node": "prefill-1", "pool_bytes": GIB},
    STORE: {"pool_bytes": 8 * GIB, "disk_dir": "/var/lib/kvferry/store-a"},
    f"{STORE} --listen=HOST:7100 --data-listen=HOST:7200": {"listen": "HOST:7100", "data_listen": "HOST:7200"},
    f"{STORE} --listen=0.0.0.0:7100 --advertise=HOST:7100 --data-listen=0.0.0.0:7200 --data-advertise=HOST:7200": {
        "advertise": "HOST:7100",
        "data_advertise": "HOST:7200",
    },
    ROUTER: {"port": 8000, "prefill": ["http://127.0.0.1:8100"], "decode": ["http://127.0.0.1:8200"]},
    f"{ROUTER} --share-prompts=never --request-timeout 120 --max-requests 256 --max-body-bytes 8MiB": {
        "share_prompts": "never",
        "request_timeout": 120,
        "max_requests": 256,
        "max_body_bytes": 8 << 20,
    },
    "router --host=HOST --port=8001 --directory-listen=HOST:7000": {
        "host": "HOST",
        "port": 8001,
        "directory_listen": "HOST:7000",
    },
    "blocks list --router=http://HOST:8001": {"router": "http://HOST:8001"},
    BENCH: {"pool_bytes": 2 * GIB},
    f"{BENCH} --against single,kvferry": {"against": ["single", "kvferry"]},
}
PARSE = """
import json, sys
from tests.compat import probe
probe.prepare()
print(json.dumps([probe.to_plain(probe.parse_command(tuple(line.split()))) for line in sys.argv[1:]]))
"""


def test_documented_vllm_guide_command_lines_still_parse():
    configs = json.loads(subprocess.check_output([sys.executable, "-c", PARSE, *COMMANDS], cwd=routes.ROOT))
    for (line, expected), config in zip(COMMANDS.items(), configs, strict=True):
        assert isinstance(config, dict), f"{line}: {config}"
        assert {name: config[name] for name in expected} == expected, line


@pytest.mark.parametrize(
    ("extra", "rank", "expected"),
    [
        ({"socket_dir": "/run/p"}, 0, {"socket_dir": Path("/run/p")}),
        ({"store_dir": "/run/s"}, 0, {"store_dir": Path("/run/s")}),
        ({"socket_dir": "/run/p", "most_ranks": 2}, 0, {"socket_dir": Path("/run/p"), "most_ranks": 2}),
        (
            {"socket_dir": "/run/p-{rank}", "store_dir": "/run/s-{rank}", "listen": "host:7400"},
            1,
            {"socket_dir": Path("/run/p-1"), "store_dir": Path("/run/s-1"), "listen": "host:7401"},
        ),
    ],
)
def test_connector_settings_from_the_first_releases_guide_keep_their_meaning(extra, rank, expected):
    defaults = {"socket_dir": None, "store_dir": None, "listen": "127.0.0.1:0", "most_ranks": 0}
    defaults |= {"attach_seconds": 30, "load_seconds": 30, "keep_seconds": 60}
    settings = settings_of(extra, rank + 1).of_rank(rank)
    assert {name: getattr(settings, name) for name in defaults} == defaults | expected


@contextlib.contextmanager
def run_daemon(line, root, directory):
    """Start a daemon command with a small pool, its paths under ``root``, and ``directory`` as its directory's address."""
    line = re.sub(r"\dGiB", "8MiB", line).replace("HOST:7000", directory).replace("=/", f"={root}/")
    with subprocess.Popen([sys.executable, "-m", "kvferry.cli", *line.split()], cwd=routes.ROOT) as process:
        try:
            yield process
        finally:
            process.kill()


def test_engine_attaches_while_the_directory_is_unreachable(tmp_path_factory):
    root = tmp_path_factory.mktemp("guide")
    settings = settings_of({"socket_dir": f"{root}/run/kvferry/prefill", "attach_seconds": 90})
    engine = replace(worker_info(Role.PREFILL, replace(LAYOUT, blocks=9)), target="")
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        directory = f"127.0.0.1:{refusing.getsockname()[1]}"
        with run_daemon(PREFILL, root, directory), contextlib.closing(Carrier(settings, engine)) as carrier:
            carrier.start()
            attachment = carrier.tie.daemon()
            assert attachment is not None
            carrier.tie.use(attachment)
            assert carrier.address.startswith("127.0.0.1:")
            carrier.tie.use(None)


def test_sidecars_register_with_a_router_that_hosts_the_cluster_directory(tmp_path_factory):
    """The guide's other router, with --prefill and --decode, serves completions in ``test_interface.test_http_routes``."""
    root = tmp_path_factory.mktemp("guide")
    directory = f"127.0.0.1:{free_port()}"
    with (
        routes.run_router("--host=127.0.0.1", f"--directory-listen={directory}") as router,
        run_daemon(RANK, root, directory) as rank,
        run_daemon(STORE, root, directory) as store,
    ):
        deadline = time.monotonic() + 90
        while {node["node"] for node in router.get("/admin/state.json").json()["nodes"]} != {"prefill-1", "store-a"}:
            assert (rank.poll(), store.poll()) == (None, None)
            assert time.monotonic() < deadline, "the daemons did not register"
            time.sleep(0.1)
