"""A path over which pages change serves nobody, however little of what clients send is verified."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from kvferry.config import PathPolicy
from kvferry.errors import ChecksumMismatchError
from kvferry.router.fleet.records import PairState
from kvferry.types import Role, Verify
from tests.sim.faults import NONE
from tests.sim.model import layout
from tests.sim.nodes import Place
from tests.sim.world import FINGERPRINTS, Plan, World, run

SHAPE = layout(4).sized(24 * layout(4).block_bytes)


class _Mended(World):
    """Its paths change pages for its first ten seconds."""

    async def start(self) -> None:
        self.data.faults = replace(NONE, corrupt=1.0)
        mending = asyncio.create_task(self._mend())
        await super().start()
        assert mending.done(), "pairs were ready while every write arrived changed"

    async def _mend(self) -> None:
        await asyncio.sleep(10.0)
        for _, backend in self.routers.values():
            (status,) = backend.cluster.registry.statuses()
            assert status.state is PairState.FAILED
            assert isinstance(status.error, ChecksumMismatchError)
        self.data.faults = NONE


@pytest.mark.parametrize("verify", [Verify.OFF, Verify.SAMPLED])
@pytest.mark.parametrize("path", [PathPolicy.SHM, PathPolicy.TCP])
def test_transport_that_corrupts_probe_pages_is_not_ready_until_it_recovers(path: PathPolicy, verify: Verify) -> None:
    places = [Place(role.value, role, SHAPE, FINGERPRINTS[0], "here", path, verify) for role in (Role.PREFILL, Role.DECODE)]
    result = run(Plan(1, NONE, tuple(places), 3), _Mended)
    assert not result.violations
    assert result.answered
    assert not result.failed
