"""The audit finds damage on each path that needs no RDMA device. ``tests/rdma/test_direct.py`` has the others."""

import contextlib
from importlib.util import find_spec

import pytest

from kvferry.types import Path
from tests.support.daemons import Daemon
from tests.workers.audit.damaged_handoffs import check_audits
from tests.workers.handoff.direct.rdma_ranks import POOL_BYTES, Rank

pytestmark = [pytest.mark.slow, pytest.mark.extended]

_NEEDS_NIXL = pytest.mark.skipif(not find_spec("nixl_cu13"), reason="nixl-cu13 is not installed")


@pytest.mark.parametrize("path", [Path.SHM, Path.TCP, pytest.param(Path.NIXL, marks=_NEEDS_NIXL)])
def test_audit_locates_kv_corruption_on_each_transport_that_needs_no_rdma(tmp_path, monkeypatch, run_seed, path):
    monkeypatch.setenv("UCX_TLS", "tcp")
    monkeypatch.setenv("UCX_NET_DEVICES", "lo")
    is_direct = path is Path.NIXL
    flags = () if is_direct else (f"--path={path.value}",)
    with contextlib.ExitStack() as stack:
        ranks = []
        for name in "pd":
            sidecar = Daemon(name, tmp_path, "", *flags, pool_bytes=POOL_BYTES)
            stack.callback(sidecar.kill)
            ranks.append(Rank(stack, sidecar, device_path="nixl" if is_direct else "staged"))
        check_audits(*ranks, path, run_seed)
