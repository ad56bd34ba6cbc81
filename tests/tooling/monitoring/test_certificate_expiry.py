"""The gauge behind the certificate alert."""

import math
from datetime import timedelta

import pytest

from kvferry.common import metrics
from kvferry.security import Credentials
from kvferry.security.authority import Authority

NAME = "kvferry_certificate_expiry_timestamp_seconds"


@pytest.mark.usefixtures("plaintext")
def test_expiry_gauge_reports_the_certificates_expiry_or_infinity_without_a_certificate(tmp_path, monkeypatch):
    registry = metrics.Metrics().registry
    authority = Authority.create()
    assert registry.get_sample_value(NAME) == math.inf
    expires_at = authority.issue(tmp_path, "kvferry-sidecar", ["sidecar.kvferry.internal"], timedelta(days=1))
    (tmp_path / "ca.crt").write_bytes(authority.pem)
    monkeypatch.setattr(metrics, "get_credentials", lambda: Credentials(tmp_path, None))
    assert registry.get_sample_value(NAME) == pytest.approx(expires_at.timestamp(), abs=1)
    assert 24 <= registry.get_sample_value("kvferry_certificate_lifetime_seconds") / 3600 < 26  # It is backdated a little.
