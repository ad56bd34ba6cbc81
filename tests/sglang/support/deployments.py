"""Runs a test on fixed roles and on a pool of plain servers, through the fixtures ``deployment`` and ``agent_deployment``."""

import pytest

on_both = pytest.mark.parametrize("deployment", ["fleet", "pool"], indirect=True)
on_both_and_roles_in_ci = pytest.mark.parametrize(
    "deployment", [pytest.param("fleet", marks=pytest.mark.sglang_ci), "pool"], indirect=True
)
with_agents_on_both = pytest.mark.parametrize("agent_deployment", ["agents", "agent_pool"], indirect=True)
