import pytest

from tests.support.certificates import Pki


@pytest.fixture(autouse=True)
def _isolate_credentials(monkeypatch):
    """Undo ``security.configure`` after each test, and notice changed files without delay."""
    monkeypatch.setattr("kvferry.security.credentials._credentials", None)
    monkeypatch.setattr("kvferry.security.reloading._CHECK_SECONDS", 0)


@pytest.fixture
def pki(tmp_path):
    return Pki(tmp_path / "pki")
