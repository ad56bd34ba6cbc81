"""Tests against real LMCache and Paddle on the CPU. ``make test-interop`` runs them."""

import os

from tests.client.conftest import connect, start_sidecar  # noqa: F401

os.environ["DO_NOT_TRACK"] = "1"  # LMCache reports its usage otherwise.
