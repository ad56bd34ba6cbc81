"""Shared memory on Python builds that lack the memfd API."""

import os
import re
from pathlib import Path

import pytest

from kvferry.common.memfd import create_memfd, is_shrink_sealed, seal_size


def test_memfd_is_created_and_sealed_even_if_python_lacks_os_memfd_create(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with os.fdopen(create_memfd("test"), "wb") as file:
        file.truncate(4096)
        assert not os.get_inheritable(file.fileno())
        assert not is_shrink_sealed(file.fileno())
        seal_size(file.fileno())
        assert is_shrink_sealed(file.fileno())
        for size in (0, 8192):
            with pytest.raises(PermissionError):
                file.truncate(size)
    with pytest.raises(OSError, match="Invalid argument"):
        create_memfd("x" * 300)


def test_only_the_memfd_module_uses_os_functions_that_some_pythons_lack():
    root = Path(__file__).parents[3]
    pattern = re.compile(
        r"os\.(memfd_create|MFD_|pidfd_open|P_PIDFD|RWF_|copy_file_range)|fcntl\.F_\w*SEAL"
        r"|select\.EPOLLEXCLUSIVE|signal\.pidfd_send_signal|mmap\.MADV_FREE"
    )
    sources = (path for name in ("kvferry", "kvstore", "router", "transfer", "workers") for path in (root / name).rglob("*.py"))
    assert [path.name for path in sources if pattern.search(path.read_text())] == ["memfd.py"]
