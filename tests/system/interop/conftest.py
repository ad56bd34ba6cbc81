"""Tests against real LMCache, Mooncake, Paddle and verl on the CPU. ``make test-interop`` runs them."""

import os

from tests.workers.conftest import connect, open_mooncake, start_sidecar  # noqa: F401

os.environ["DO_NOT_TRACK"] = "1"  # LMCache reports its usage otherwise.
os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # makes Ray use loopback, on Linux too
