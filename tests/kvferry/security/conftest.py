import pytest

from tests.support.certificates import Pki


@pytest.fixture(autouse=True)
def _reload_at_once(monkeypatch):
    """Notice changed files without delay."""
    monkeypatch.setattr("kvferry.security.reloading._CHECK_SECONDS", 0)


@pytest.fixture
def pki(tmp_path):
    return Pki(tmp_path / "pki")
