"""The settings that ``--sweep`` measures, and the flags that it recommends."""

from kvferry.bench.transfer.config import BenchConfig
from kvferry.bench.transfer.results import Row
from kvferry.bench.transfer.runner import list_contenders
from kvferry.bench.transfer.sweep import recommend_flags
from kvferry.common.options import parse
from kvferry.config import DaemonConfig
from kvferry.config.rdma_settings import RdmaSettings


def test_sweep_recommends_sidecar_flags_for_clear_gains_only():
    config = parse(BenchConfig, ["--sweep", "--paths=rdma,tcp", "--streams=3", "--rdma-queue-depth=3000"], {}, prog="bench")
    gains = {
        "--rdma-queue-depth=6144": 1.03,
        "--rdma-chain-length=16": 1.1,
        "--rdma-chain-length=64": 1.2,
        "--rdma-mtu=2048": 1.1,
    }
    rows = []
    for each in list_contenders(config):
        variant = each.variant and str(each.variant)
        figures = (min(each.streams, 4) * gains.get(variant, 1), None, None, None, 1, None, None)
        rows.append(
            Row("kvferry", each.path.value, "write", "scattered", 4096, 1, *figures, streams=each.streams, variant=variant)
        )
    flags = recommend_flags(rows, config.rdma)
    assert flags["tcp"] == {4096: "--streams=4"}
    daemon = parse(DaemonConfig, flags["rdma"][4096].split(), {}, prog="daemon")
    assert (daemon.streams, daemon.rdma) == (4, RdmaSettings(queue_depth=3000, chain_length=64, mtu=2048))
