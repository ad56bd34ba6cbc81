"""The configuration of each command, as frozen dataclasses that ``options.parse`` fills from flags and variables.

Class docstrings and help texts appear in ``--help``. Run docs/generate.py after changing an option's variable.

Read ``daemon.py`` first for the sidecar, or ``router.py`` for the router.
"""

from kvferry.config.choices import Bandwidth, Engine, PathPolicy, Placement, Quota
from kvferry.config.common import DEFAULT_POOL_BYTES, DEFAULT_SOCKET_DIR, Common, require_reachable
from kvferry.config.daemon import DaemonConfig
from kvferry.config.local import DemoConfig, UpCommandConfig, UpConfig
from kvferry.config.mtls import MtlsOptions
from kvferry.config.router import RouterConfig
from kvferry.config.tools import DoctorConfig, DrainConfig
from kvferry.config.worker import WorkerConfig

__all__ = [
    "DEFAULT_POOL_BYTES",
    "DEFAULT_SOCKET_DIR",
    "Bandwidth",
    "Common",
    "DaemonConfig",
    "DemoConfig",
    "DoctorConfig",
    "DrainConfig",
    "Engine",
    "MtlsOptions",
    "PathPolicy",
    "Placement",
    "Quota",
    "RouterConfig",
    "UpCommandConfig",
    "UpConfig",
    "WorkerConfig",
    "require_reachable",
]
