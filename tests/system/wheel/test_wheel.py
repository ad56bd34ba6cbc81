"""Builds the wheel and checks its contents and the platforms that it runs on."""

import io
import os
import re
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from elftools.elf.elffile import ELFFile

from tests.system.wheel.environments import ROOT

pytestmark = pytest.mark.timeout(1200)


def test_wheel_has_every_module_and_asset(wheel):
    with zipfile.ZipFile(wheel) as archive:
        packaged = {name for name in archive.namelist() if not name.endswith("/") and ".dist-info/" not in name}
    expected = set()
    for directory, subdirectories, names in os.walk(ROOT / "kvferry", followlinks=True):
        subdirectories[:] = [name for name in subdirectories if name not in ("node_modules", "__pycache__")]
        for path in (Path(directory, name).relative_to(ROOT) for name in names if not name.startswith(".")):
            if path.suffix in (".py", ".pyi", ".proto", ".typed") or {"static", "templates"} & set(path.parts):
                expected.add(str(path))
    assert sorted(expected - packaged) == []
    [core] = packaged - expected
    assert core.startswith("kvferry/native/_core.")


@pytest.mark.extended
def test_wheel_runs_on_manylinux_2_28(wheel):
    assert re.search(r"-(cp311-cp311|cp312-abi3)-manylinux_2_28_", wheel.name)
    report = " ".join(subprocess.check_output([sys.executable, "-m", "auditwheel", "show", wheel], text=True).split())
    minor = re.search(r'is consistent with the following platform tag: "manylinux_2_(\d+)_', report)[1]
    assert int(minor) <= 28
    assert "GLIBCXX" not in report


@pytest.mark.extended
def test_native_library_exports_only_its_entry_point_and_names_no_build_directory(wheel):
    with zipfile.ZipFile(wheel) as archive:
        [core] = [ELFFile(io.BytesIO(archive.read(name))) for name in archive.namelist() if name.endswith(".so")]
    symbols = core.get_section_by_name(".dynsym").iter_symbols()
    assert [symbol.name for symbol in symbols if symbol["st_shndx"] != "SHN_UNDEF"] == ["PyInit__core"]
    assert not {"DT_RPATH", "DT_RUNPATH"} & {tag.entry.d_tag for tag in core.get_section_by_name(".dynamic").iter_tags()}
