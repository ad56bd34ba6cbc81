"""Stores the pools of ``host_pools`` and reads them back, and prints each case's error. Runs in SGLang's environment.

The arguments are a folder with the tree of each release, and the Python that runs sidecars.
"""

import json
import multiprocessing
import sys
import traceback
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib import import_module
from itertools import cycle
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import sglang.srt.managers.scheduler  # noqa: F401 - Otherwise each fork would import it.
from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolName, PoolTransfer
from sglang.srt.runtime_context import get_context, get_spec

from tests.sglang.cache.state_pools import STATE_DTYPES, make_typed_states
from tests.sglang.cpu.cpu_patches import patch_hicache
from tests.sglang.store.host_pools import HEADS, MODELS, Rank, assemble
from tests.sglang.support.servers import Servers, ports, wait_until

_TARGET = {"revision": None, "quantization": None, "kv_cache_dtype": "auto"}
KEYS = [f"page-{number}" for number in range(4)]
# The last key is never stored.
WRITTEN = [5, 1, 6]
READ = [2, 4, 3, 1]
SIZES = [(1, 2), (4, 2), (2, 4), (2, 1), (4, 1), (1, 4)]
CASES = [
    *((model, "page_first_direct") for model in MODELS if model != "MXFP8"),
    ("MXFP8", "page_first"),
    *(("sliding windows", layout) for layout in ("layer_first", "page_head")),
    *(("DeepSeek V4", layout) for layout in ("layer_first", "page_first")),
    ("unequal K and V", "page_first"),
]
# What each release stores: a model, a layout and a size. At TP4, two ranks have the same head. A sidecar gives a pool the disks
# of the first ranks that use it, so the largest size comes first.
RELEASED = {
    "7078a28": [("heads", "page_first_direct", 4)],  # It keeps only one format on a disk.
    "fed1a3c": [("heads", "layer_first", 2), ("heads", "page_head", 2), ("heads", "page_first", 1), ("latent", "layer_first", 2)],
    "4d4d3033": [("heads", "layer_first", 2)],
    "944557f7": [("heads", "layer_first", 2)],
    "45f9c3b9": [("heads", "layer_first", 2)],
    "97bb76ba": [("heads", "layer_first", 2)],
}


@contextmanager
def serve(model, layout, tp_size, *socket_dirs, has_nan_recovery=True):
    """Yield the ranks of a server with a host for each sidecar, each with a ``backend``."""
    from kvferry.keys import Fingerprint

    hicache = import_module("kvferry.workers.sglang.hicache")
    identity = SimpleNamespace(fingerprint=Fingerprint(model, "", "bfloat16"), num_updates=0, weight_version="default")
    identity.set_observer = lambda _: None
    identity.withdrawal_salt = None
    hosts = [socket_dirs[rank * len(socket_dirs) // tp_size] for rank in range(tp_size)]
    ranks = [Rank(model, layout, rank, tp_size, host, len(socket_dirs)) for rank, host in enumerate(hosts)]
    with ExitStack() as stack:
        for rank in ranks:
            replaced = {
                "get_identity": lambda: identity,
                "get_kv_cache_dtype": lambda: "auto",
                "_has_nan_recovery": lambda: has_nan_recovery,
                "get_parallel": lambda rank=rank: rank.parallel,
                "count_model_heads": lambda is_window: HEADS["swa" if is_window else "kv"],
                "read_conv_sections": lambda rank=rank: rank.pools["mamba"].sections,
            }
            for name in ("hicache", "formats", "extra_pools", "store.formats", "store.extra_pools"):  # as named by any release
                if module := sys.modules.get(f"kvferry.workers.sglang.{name}"):
                    vars(module).update(replaced)
            rank.backend = hicache.KvferryStorage(rank.config)
            stack.callback(rank.backend.close)
            rank.backend.register_mem_pool_host(rank.pools["kv"])
            for name, pool in rank.pools.items():
                rank.backend.register_mem_host_pool_v2(pool, name)
        yield ranks


def list_transfers(rank, pages, keys):
    policies = dict.fromkeys(("swa", "mamba"), PoolHitPolicy.TRAILING_PAGES)
    return [
        PoolTransfer(name, rank.list_slots(name, pages), keys=keys, hit_policy=policies.get(name, PoolHitPolicy.ALL_PAGES))
        for name in rank.pools
        if name != "kv"
    ]


def write(rank):
    for name in rank.pools:
        rank.fill(name, WRITTEN, KEYS[:3])
    if transfers := list_transfers(rank, WRITTEN, KEYS[:3]):
        assert all(map(all, rank.backend.batch_set_v2(transfers).values()))
    assert all(rank.backend.batch_set_v1(KEYS[:3], rank.list_slots("kv", WRITTEN)))


def count_hits(rank):
    return rank.backend.batch_exists_v2(KEYS, list_transfers(rank, READ[:1], KEYS[:1])).kv_hit_pages


def read(ranks):
    for rank in ranks:
        assert count_hits(rank) == 3
        results = rank.backend.batch_get_v2(list_transfers(rank, READ, KEYS))
        results["kv"] = rank.backend.batch_get_v1(KEYS, rank.list_slots("kv", READ))
        assert results == {name: [True, True, True, False] for name in rank.pools}
        for name in rank.pools:
            rank.check(name, READ[:3], KEYS[:3])


def check_model(model, layout, sizes, socket_dir):
    """Require hits at the writer's size, and at the other size exactly if the model allows them."""
    with serve(model, layout, sizes[0], socket_dir) as ranks:
        for rank in reversed(ranks):
            assert count_hits(ranks[0]) == 0
            write(rank)
    with serve(model, layout, sizes[0], socket_dir) as ranks:
        read(ranks)
        assert import_module("kvferry.common.protocol.extra_keys").may_have_extras(ranks[0].backend._client.spec.fingerprint)
    with serve(model, layout, sizes[1], socket_dir) as ranks:
        if MODELS[model][1]:
            read(ranks)
        else:
            assert not any(map(count_hits, ranks))
    return list(ranks[0].pools)


def check_dtypes(socket_dir):
    """A server must not hit recurrent states that have the same size but another dtype."""
    for dtypes in STATE_DTYPES:
        models = {"typed": (False, True, lambda tp, dtypes=dtypes: assemble("Mamba", make_typed_states(tp, *dtypes)))}
        with mock.patch.dict(MODELS, models), serve("typed", "page_first_direct", 1, socket_dir) as [rank]:
            assert count_hits(rank) == 0
            write(rank)
            assert count_hits(rank) == 3


def check_drafts(folder, socket_dir):
    """Draft models of one shape share no draft pages. Copies of a checkpoint do, and MTP layers change no key."""
    from tests.support.tiny_models import tiny_llama

    target, first, copy, second = (str(tiny_llama(folder / f"draft{index}", seed)) for index, seed in enumerate((0, 1, 1, 2)))
    model = SimpleNamespace(**_TARGET, model_path=target)
    for name in "ab":
        (folder / name).mkdir()
        (folder / name / "pytorch_model.bin").write_text(name)
    for algorithm, path, dtype, has_hits in (
        (None, None, None, False),
        ("EAGLE", target, None, True),
        ("EAGLE", first, None, False),
        ("EAGLE", copy, None, True),
        ("EAGLE", second, None, False),
        ("EAGLE", second, "fp8_e5m2", False),
        ("EAGLE", str(folder / "a"), None, False),
        ("EAGLE", str(folder / "b"), None, False),
    ):
        draft = {"algorithm": algorithm, "draft_model_path": path, "draft_kv_cache_dtype": dtype}
        draft |= {"draft_model_revision": None, "draft_model_quantization": None}
        with (
            mock.patch("kvferry.workers.sglang.identity.weights.get_model", return_value=model),
            mock.patch("kvferry.workers.sglang.compat.runtime.get_model", return_value=model),
            mock.patch("kvferry.workers.sglang.compat.runtime.read_model_dtype", return_value="bfloat16"),
            get_spec().override(**{f"speculative_{name}": value for name, value in draft.items()}),
            serve("latent with a draft", "layer_first", 1, socket_dir) as [rank],
        ):
            assert count_hits(rank) == 3 * has_hits, draft
            assert not algorithm or rank.backend.batch_exists(KEYS) == 3, "the target's own pages keep their keys"
            write(rank)
    hicache = import_module("kvferry.workers.sglang.hicache")
    assert hicache._may_have_draft_layers(SimpleNamespace(layer_num=3, target_layer_num=2))
    with (
        mock.patch.multiple(hicache, describe_draft=lambda: "packed", _may_have_draft_layers=lambda _: True),
        serve("latent with a draft", "layer_first", 1, socket_dir) as [rank],
    ):
        assert not rank.backend.batch_exists(KEYS)


def check_nans(socket_dir):
    """Without nan_recovery, the store gets only the pages before a NaN, and nothing in a format that it cannot check."""
    for model in ("heads", "latent", "unequal K and V", "gated delta net"):
        with serve(model, "page_first_direct", 1, socket_dir, has_nan_recovery=False) as [rank]:
            keys = [f"spoiled-{key}" for key in KEYS[:3]]
            for name in rank.pools:
                rank.fill(name, WRITTEN, keys)
                rank.spoil(name, WRITTEN[1])
            results = rank.backend.batch_set_v2(list_transfers(rank, WRITTEN, keys))
            results["kv"] = rank.backend.batch_set_v1(keys, rank.list_slots("kv", WRITTEN))
            assert results == {name: [True, False, False] for name in rank.pools}, model
            assert rank.backend.batch_exists(keys) == 1
    for model in ("DSA", "DeepSeek V4"):
        with serve(model, "page_first_direct", 1, socket_dir, has_nan_recovery=False) as [rank]:
            results = rank.backend.batch_set_v2(list_transfers(rank, WRITTEN, keys))
            results["kv"] = rank.backend.batch_set_v1(keys, rank.list_slots("kv", WRITTEN))
            assert not any(map(any, results.values())), model
            assert rank.backend.batch_exists(keys) == 0


def check_hosts(socket_dirs):
    """Each of two hosts stores half of the heads, which a single rank cannot use."""
    with serve("sliding windows", "page_first", 4, *socket_dirs) as ranks:
        for rank in ranks:
            write(rank)
    with serve("sliding windows", "page_first", 4, *socket_dirs) as ranks:
        read(ranks)
    with serve("sliding windows", "page_first", 1, socket_dirs[0]) as ranks:
        assert count_hits(ranks[0]) == 0


def start_sidecar(servers, python, name, *flags, tree=None):
    port = next(ports)
    socket_dir = servers.directory / name
    command = ["env", f"--chdir={tree}", f"PYTHONPATH={tree}"] if tree else []
    command += [
        python,
        "-m",
        "kvferry.cli",
        "daemon",
        "--node=n",
        f"--socket-dir={socket_dir}",
        f"--metrics-listen=127.0.0.1:{port}",
    ]
    sidecar = servers.start(name, [*command, "--pool-bytes=1MiB", "--store-bytes=8MiB", *flags], port, ready_path="/metrics")
    sidecar.socket_dir = socket_dir
    return sidecar


def write_released(tree, sidecar):
    """Write a release's cases with its own backend. This process must not have imported kvferry yet."""

    def wait_for_disks(num_pools, num_blocks):
        lines = {f'kvferry_sidecar_disk_blocks{{pool="n.store{pool}"}} {num_blocks}.0' for pool in range(num_pools)}
        wait_until(lambda: lines <= set(sidecar.get("/metrics").text.splitlines()), f"the metrics have {lines}")

    sys.path.insert(0, str(tree))
    for model, layout, tp_size in RELEASED[tree.name]:
        with serve(model, layout, tp_size, sidecar.socket_dir) as ranks:
            is_shared = tree.name not in ("7078a28", "fed1a3c") or (tree.name, model) == ("fed1a3c", "latent")
            num_pools = 1 if is_shared else tp_size
            wait_for_disks(num_pools, 0)
            for rank in ranks:
                write(rank)
            wait_for_disks(num_pools, 3)
    assert Path(sys.modules["kvferry.workers.sglang.hicache"].__file__).is_relative_to(tree)


def check_upgrade(model, layout, tp_size, socket_dir):
    """Old pages hit at the size that stored them, and from then on at any."""
    for size in (tp_size, 1 if tp_size > 1 else 2):
        with serve(model, layout, size, socket_dir) as ranks:
            read(ranks)


def main(folder, python):
    results = {"defined": sorted(map(str, PoolName)), "stored": {}, "errors": {}}

    def run(name, check, *arguments):
        try:
            results["stored"][name] = check(*arguments) or []
        except Exception:  # noqa: BLE001 - the test reports it
            results["errors"][name] = traceback.format_exc()

    with Servers(folder, None) as servers:
        start = partial(start_sidecar, servers, python)
        fork = multiprocessing.get_context("fork").Process
        disks = {commit: (f"--disk-dir={folder / commit}-disk", "--disk-bytes=16MiB") for commit in RELEASED}
        earlier = {commit: start(f"old-{commit}", *disks[commit], tree=folder / commit) for commit in RELEASED}
        for commit, sidecar in earlier.items():
            (writer := fork(target=write_released, args=(folder / commit, sidecar.wait()))).start()
            writer.join()
            assert writer.exitcode == 0
        for sidecar in earlier.values():
            sidecar.kill()
        current = {commit: start(f"new-{commit}", *disks[commit]) for commit in RELEASED}
        plain = start("plain")
        for commit, sidecar in current.items():
            for case in RELEASED[commit]:
                run(f"{case} of {commit}", check_upgrade, *case, sidecar.wait().socket_dir)
        extra_pools = import_module("kvferry.workers.sglang.store.extra_pools")
        extra_pools._MAX_CALL_BYTES = 64 << 10  # Some pools then need several calls.
        socket_dirs = [plain.wait().socket_dir, current["fed1a3c"].socket_dir]
        run("two hosts", check_hosts, socket_dirs)
        run("drafts", check_drafts, folder, socket_dirs[0])
        run("dtypes", check_dtypes, socket_dirs[0])
        run("NaNs", check_nans, socket_dirs[0])
        for (model, layout), sizes in zip(CASES, cycle(SIZES)):
            run(f"{model}, {layout}, {sizes}", check_model, model, layout, sizes, socket_dirs[0])
    print(json.dumps(results | {"known": sorted(import_module("kvferry.workers.sglang.store.formats").POOLS)}))


if __name__ == "__main__":
    patch_hicache()
    with get_context().override_server_args(device="cpu"):
        main(Path(sys.argv[1]), sys.argv[2])
