"""Builds the native core in kvferry/native. All other package metadata is in pyproject.toml.

``KVFERRY_SANITIZE=address,undefined`` or ``thread`` enables the compiler's sanitizers. ``MAX_JOBS`` limits how many compilers run
at once.
"""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
import sysconfig
import zlib
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import nanobind
from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext
from setuptools.errors import BaseError, CCompilerError, CompileError


def read_max_jobs() -> int:
    """Read MAX_JOBS, which the builds of PyTorch and vLLM also obey. Unset or 0 means one job for each core."""
    text = os.environ.get("MAX_JOBS", "").strip() or "0"
    if not text.isdecimal():
        sys.exit(f"kvferry: invalid MAX_JOBS {text!r}: expected a number of jobs")
    return int(text) or len(os.sched_getaffinity(0))


ROOT = Path(__file__).parent
NATIVE = Path("kvferry/native")
NANOBIND = Path(nanobind.include_dir()).parent
SANITIZE = os.environ.get("KVFERRY_SANITIZE", "")
# nanobind supports the stable ABI from Python 3.12 on, so one wheel serves all later versions.
STABLE_ABI = sys.version_info >= (3, 12) and not sysconfig.get_config_var("Py_GIL_DISABLED")
# The Debian and RHEL packages that provide each file that the build needs.
COMPILER_PACKAGES = ("g++", "gcc-c++")
HEADER_PACKAGES = {
    "Python.h": ("python3-dev", "python3-devel"),
    "infiniband/verbs.h": ("libibverbs-dev", "rdma-core-devel"),
    "xxhash.h": ("libxxhash-dev", "xxhash-devel"),
}


def has_header(name: str) -> bool:
    text = f"#include <{name}>\n"
    compiler = shlex.split(os.environ.get("CXX", "c++"))
    try:
        probe = subprocess.run([*compiler, "-x", "c++", "-E", "-"], input=text, text=True, capture_output=True, check=False)
    except OSError:
        return False
    return probe.returncode == 0


def explain_failure(error: Exception) -> str:
    """Return the message for a failed build. It names the package to install, if one is missing."""
    message = f"kvferry cannot build its native core: {error}"
    missing = [packages for header, packages in HEADER_PACKAGES.items() if header in str(error)]
    if not has_header("string_view"):
        missing = [COMPILER_PACKAGES]
    for debian, rhel in missing:
        message += f"\nInstall the package {debian} (Debian, Ubuntu) or {rhel} (RHEL, Fedora), and try again."
    return message


def group_sources(sources: list[str]) -> dict[str, list[Path]]:
    """Group the sources into named translation units, the largest first so that all cores finish together.

    A unit is a folder, because parsing headers and instantiating templates for each file would take most of the build's time.
    The bindings of a folder import its namespace, so each of those is a unit of its own.
    """
    units: dict[str, list[Path]] = {}
    for source in map(Path, sources):
        if source.is_relative_to(NANOBIND):
            name = "bindings-nanobind"
        elif source.parent.name == "bindings" and (NATIVE / source.stem).is_dir():
            name = f"bindings-{source.stem}"
        else:
            name = source.parent.name
        units.setdefault(name, []).append(source)
    names = sorted(units, key=lambda name: sum(source.stat().st_size for source in units[name]), reverse=True)
    return {name: units[name] for name in names}


def write_unit(path: Path, sources: list[Path]) -> None:
    text = "".join(f'#include "{os.path.relpath(source, path.parent)}"\n' for source in sources)
    if not path.exists() or path.read_text("utf-8") != text:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, "utf-8")


def choose_extra_flags(unit: str) -> list[str]:
    """Under a sanitizer, optimizing the bindings would take most of the build's time."""
    is_binding = SANITIZE and unit.startswith("bindings")
    is_cold = is_binding or (SANITIZE == "address" and unit != "relay")  # Only routers run under that one.
    return ["-O0"] if is_cold else []


def compile_object(command: list[str], output: Path) -> None:
    """Run the compiler, and create ``output`` only if it succeeds. Raises CompileError with the cause.

    A killed compiler can leave an empty object, which a later build would link without complaint.
    """
    unfinished = output.with_suffix(".unfinished")
    output.parent.mkdir(parents=True, exist_ok=True)
    try:
        result = subprocess.run([*command, "-o", unfinished], stderr=subprocess.PIPE, text=True, errors="replace", check=False)
    except OSError as error:
        raise CompileError(f"cannot run {command[0]}: {error.strerror}") from error
    sys.stderr.write(result.stderr)
    if result.returncode == -signal.SIGKILL or (result.returncode and re.search("Killed|out of memory", result.stderr)):
        raise CompileError("the compiler was killed or ran out of memory; MAX_JOBS=1 needs the least memory")
    if result.returncode:
        first_error = re.search("error: (.+)", result.stderr)
        raise CompileError(first_error[1] if first_error else f"{command[0]} exited with status {result.returncode}")
    unfinished.replace(output)


def make_extension() -> Extension:
    flags = ["-std=c++17", "-O3", "-g0", "-fvisibility=hidden", "-Wall", "-Wextra", "-Wno-missing-field-initializers"]
    flags += ["-fno-strict-aliasing"]
    if STABLE_ABI:
        flags += ["-DPy_LIMITED_API=0x030C0000"]
    if SANITIZE:
        flags += [f"-fsanitize={SANITIZE}", "-Wno-tsan", "-fno-omit-frame-pointer", "-g1", "-O1"]
    return Extension(
        "kvferry.native._core",
        sources=sorted(str(path.relative_to(ROOT)) for path in (ROOT / NATIVE).rglob("*.cpp")),
        depends=sorted(str(path.relative_to(ROOT)) for path in (ROOT / NATIVE).rglob("*.hpp")),
        include_dirs=[str(NATIVE), str(NANOBIND / "include"), str(NANOBIND / "ext" / "robin_map" / "include")],
        define_macros=[("KVFERRY_VERBS", "1")],  # Only the fuzzer leaves RDMA out.
        extra_compile_args=flags,
        extra_link_args=[f"-fsanitize={SANITIZE}"] if SANITIZE else ["-s"],
        language="c++",
        py_limited_api=STABLE_ABI,
    )


class BuildCore(build_ext):
    """Builds the extension incrementally and in parallel."""

    def run(self) -> None:
        super().run()
        if STABLE_ABI and (self.inplace or self.editable_mode):  # Python would import a version-specific build first.
            (ROOT / NATIVE / f"_core{sysconfig.get_config_var('EXT_SUFFIX')}").unlink(missing_ok=True)

    def build_extension(self, ext: Extension) -> None:
        # Keep one persistent object directory per set of options. An editable install would use a temporary one.
        options = (self.compiler.compiler_so_cxx, ext.extra_compile_args, ext.define_macros, ext.include_dirs)
        self.build_temp = f"build/native/{zlib.crc32(repr(options).encode()):08x}"
        # Add nanobind's source only now, because the declared sources are copied into the sdist.
        ext.sources = [*ext.sources, str(NANOBIND / "src/nb_combined.cpp")]
        self.compiler.compile = partial(self._compile_all, ext)
        Path(self.get_ext_fullpath(ext.name)).unlink(missing_ok=True)
        try:
            super().build_extension(ext)
        except (BaseError, CCompilerError) as error:
            raise CompileError(explain_failure(error)) from error

    def _compile_all(self, ext: Extension, sources: list[str], **_: object) -> list[str]:
        units = group_sources(sources)
        positions = [f"{number + 1} of {len(units)}" for number in range(len(units))]
        with ThreadPoolExecutor(read_max_jobs()) as pool:
            return list(pool.map(partial(self._compile_unit, ext), units, units.values(), positions))

    def _compile_unit(self, ext: Extension, name: str, sources: list[Path], position: str) -> str:
        unit = Path(self.build_temp, f"{name}.cpp")
        write_unit(unit, sources)
        (output,) = map(Path, self.compiler.object_filenames([str(unit)], output_dir=self.build_temp))
        changed_at = max(Path(each).stat().st_mtime for each in (unit, *sources, *ext.depends))
        if not output.exists() or output.stat().st_mtime < changed_at:
            print(f"Compiling the native core: {name} ({position})\n", end="", flush=True)
            command = list(self.compiler.compiler_so_cxx)
            command += [f"-D{macro}={value}" for macro, value in ext.define_macros]
            command += [f"-I{folder}" for folder in (*ext.include_dirs, *self.compiler.include_dirs)]
            command += ["-c", str(unit), *ext.extra_compile_args, *choose_extra_flags(name)]
            compile_object(command, output)
        return str(output)


if sys.platform == "linux":
    wheel_options = {"py_limited_api": "cp312"} if STABLE_ABI else {}
    setup(ext_modules=[make_extension()], cmdclass={"build_ext": BuildCore}, options={"bdist_wheel": wheel_options})
else:
    setup()
