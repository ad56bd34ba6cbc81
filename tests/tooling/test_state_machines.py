"""Check docs/design/state-machines.md against the transition tables. ``--rewrite`` regenerates the page."""

from __future__ import annotations

import pytest

from tests.support.state_machines import PAGE, page


def test_state_machine_docs_match_the_transition_tables_in_the_code(request: pytest.FixtureRequest) -> None:
    if request.config.getoption("--rewrite"):
        PAGE.write_text(page())
    assert PAGE.read_text() == page()
