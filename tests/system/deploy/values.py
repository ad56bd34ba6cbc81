"""Sets of values for the chart."""

from pathlib import Path

import yaml

from tests.system.deploy.serving import CPU_ENVIRONMENT, VLLM_ARGS

ALL_VALUES = yaml.safe_load(Path(__file__).with_name("all-values.yaml").read_text())
NIXL = {"engine": {"connector": {"device_path": "nixl"}, "runAsRoot": True}, "nixl": {"resources": {"rdma/hca": 1}}}
RDMA = {"enabled": True, "resources": {"rdma/hca": 1}, "allowTcpFallback": True}


def build_vllm_values(model, environment=CPU_ENVIRONMENT):
    return {
        "model": {"name": "/models/tiny", "servedName": "tiny"},
        "pod": {"volumes": [{"name": "model", "hostPath": {"path": str(model)}}]},
        "engine": {
            "args": VLLM_ARGS,
            "env": [{"name": name, "value": value} for name, value in environment.items()],
            "volumeMounts": [{"name": "model", "mountPath": "/models/tiny", "readOnly": True}],
        },
        "router": {"args": ["--stall-timeout=none"]},  # The first step is slow on a busy CPU.
        "drainSeconds": 280,
    }
