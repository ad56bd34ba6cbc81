"""What another user of the host gets from the ports of ``kvferry up``."""

import pytest

from kvferry.security.issuer import Issuer
from kvferry.security.state import StateDirectory
from tests.support.ports import NOTHING, describe_ports, list_ports
from tests.system.e2e.cluster_process import ClusterProcess

pytestmark = pytest.mark.e2e


def test_only_the_routers_apis_respond_to_a_peer_without_credentials(shared_cluster: ClusterProcess) -> None:
    ca = Issuer(StateDirectory.locate()).ca
    responses = {}
    for name, pid in shared_cluster.list_processes().items():
        responses[name] = describe_ports(ca, [f"127.0.0.1:{port}" for port in list_ports(pid)])
    assert list_ports(shared_cluster.process.pid) == []
    assert responses == {
        "router": ["HTTP: /health /metrics /v1/models /admin/state.json", "admin gRPC: read OK, erase UNAUTHENTICATED"],
        "prefill-0-daemon": ["data: requires mTLS", NOTHING],
        "prefill-0-worker": [NOTHING],
        "decode-0-daemon": ["data: requires mTLS", NOTHING],
        "decode-0-worker": [NOTHING],
    }
