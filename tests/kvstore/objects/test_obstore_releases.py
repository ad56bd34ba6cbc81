"""A bucket opens only with a release of obstore that reports the versions of objects."""

import obstore
import pytest

from kvferry.clock import SystemClock
from kvferry.errors import ConfigError
from kvferry.kvstore.objects.bucket import Bucket


@pytest.mark.parametrize("release", ["0.8.2", "0.12.0"])
def test_obstore_that_would_hide_versioning_from_an_erase_is_refused(tmp_path, monkeypatch, release):
    monkeypatch.setattr(obstore, "__version__", release)
    with pytest.raises(ConfigError, match=release):
        Bucket(f"file://{tmp_path}", SystemClock())
