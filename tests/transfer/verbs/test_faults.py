"""Errors of RDMA: each has a type, a cause and a hint; numbers are those of libibverbs."""

from __future__ import annotations

import ctypes
import errno
import os
import re
import shutil
import subprocess

import pytest

from kvferry.errors import ConfigError, MemoryUnavailableError, PeerUnavailableError, Reason, StaleGrantError, Where
from kvferry.transfer.verbs import constants
from kvferry.transfer.verbs.faults import WorkStatus, set_up_error, work_error
from kvferry.transfer.verbs.libibverbs import abi
from kvferry.types import Path

WHERE = Where(path=Path.RDMA)


@pytest.mark.parametrize("status", [status for status in WorkStatus if status is not WorkStatus.SUCCESS])
def test_every_work_completion_error_has_a_cause_and_a_hint(status: WorkStatus) -> None:
    error = work_error(status, WHERE)
    assert status.name in error.what
    assert error.why
    assert error.hint
    assert error.where == WHERE


def test_work_statuses_map_to_distinct_error_types() -> None:
    assert isinstance(work_error(WorkStatus.REM_ACCESS_ERR, WHERE), StaleGrantError)
    assert isinstance(work_error(WorkStatus.RETRY_EXC_ERR, WHERE), PeerUnavailableError)
    assert work_error(WorkStatus.WR_FLUSH_ERR, WHERE).reason is Reason.CANCELLED


FIELD_NAMES = {
    "ibv_context": {name: f"ops.{name}" for name in ("alloc_mw", "dealloc_mw", "poll_cq", "post_send")},
    "ibv_ah_attr": {"gr": "grh"},
    "ibv_send_wr": {"remote_addr": "wr.rdma.remote_addr", "remote_key": "wr.rdma.rkey"}
    | {name: f"bind_mw.{name}" for name in ("mw", "rkey", "bind_info")},
}


def describe_structures():
    """Yield C expressions for the offset and size of each field that the built-in binding uses, with its values for them."""
    for name, declared in vars(abi).items():
        if not name.startswith("Ibv"):
            continue
        name = re.sub(r"(?<!^)(?=[A-Z])", "_", name).lower()  # noqa: PLW2901
        for field, _ in declared._fields_:
            if not field.startswith("_"):
                member = FIELD_NAMES.get(name, {}).get(field, field)
                yield f"offsetof(struct {name}, {member})", getattr(declared, field).offset
                yield f"sizeof(((struct {name}*)0)->{member})", getattr(declared, field).size
        if name not in ("ibv_context", "ibv_mw", "ibv_qp"):  # libibverbs allocates these.
            yield f"(sizeof(struct {name}) <= {ctypes.sizeof(declared)})", 1


@pytest.mark.skipif(
    not (shutil.which("cc") and os.access("/usr/include/infiniband/verbs.h", os.R_OK)), reason="needs cc and libibverbs-dev"
)
def test_constants_and_structures_match_the_libibverbs_header() -> None:
    values = {name: value for name, value in vars(constants).items() if name.startswith("IBV_")}
    values |= {f"IBV_WC_{status.name}": status.value for status in WorkStatus}
    values |= dict(describe_structures())
    checks = "".join(f'_Static_assert({name} == {value}, "{name}");\n' for name, value in values.items())
    source = f"#include <infiniband/verbs.h>\n{checks}"
    done = subprocess.run(["cc", "-fsyntax-only", "-xc", "-"], input=source, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("number", "kind", "hint"),
    [
        (errno.ENOMEM, MemoryUnavailableError, "ulimit -l"),
        (errno.ENETUNREACH, ConfigError, "ping"),
        (errno.EFAULT, ConfigError, "dma-buf"),
        (errno.EMFILE, ConfigError, "ulimit -n"),
    ],
)
def test_failed_verbs_calls_name_what_to_check(number: int, kind: type[Exception], hint: str) -> None:
    error = set_up_error("x", number, WHERE)
    assert isinstance(error, kind)
    assert hint in error.hint
    assert errno.errorcode[number] in error.why


def test_setup_error_includes_an_unexpected_errno() -> None:
    assert "EXDEV" in set_up_error("x", errno.EXDEV, WHERE).why
    assert "-1" in set_up_error("x", -1, WHERE).why
