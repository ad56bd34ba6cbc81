"""Text from users and peers in the output of commands."""

import io
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.cli import doctor, main
from kvferry.cli.blocks.tables import new_console
from kvferry.cli.checks.row import CheckState, Row
from kvferry.cli.links import print_matrix
from kvferry.common.printable import escape_unprintable
from kvferry.proto import admin_pb2 as pb

TEXT = "a\x1b]0;b\x07\r\n:smile:[/c]"
LITERAL = r"a\x1b]0;b\x07\r\n:smile:[/c]"


@given(st.text(st.characters()))
def test_escaping_changes_only_unprintable_text(text):
    assert escape_unprintable(text).isprintable()
    assert (escape_unprintable(text) == text) == text.isprintable()


def test_an_error_is_one_line(capsys):
    assert main(["router", f"--config={TEXT}"]) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert LITERAL in line


def test_doctor_prints_markup_literally(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.setattr(doctor, "examine", lambda _: [Row(TEXT, CheckState.MISSING, TEXT, TEXT, needed=True)])
    assert doctor.run(doctor.DoctorConfig()) == 1
    assert capsys.readouterr().out.count(LITERAL) == 4


def test_links_command_prints_markup_characters_literally(capsys):
    link = {"sender": TEXT, "receiver": TEXT, "rail": TEXT, "error": TEXT}
    incident = {"state": "open", "summary": TEXT, "evidence": [TEXT]}
    print_matrix(new_console(), pb.LinkMatrix(links=[link], incidents=[incident], failures=[{"instance": TEXT, "error": TEXT}]))
    assert capsys.readouterr().out.count(LITERAL) == 11


@pytest.mark.parametrize(("encoding", "expected"), [("utf-8", "租户"), ("latin-1", r"\u79df\u6237")])
def test_characters_that_the_terminal_lacks_are_escaped(monkeypatch, encoding, expected):
    monkeypatch.setattr(sys, "stdout", stdout := io.TextIOWrapper(io.BytesIO(), encoding))
    monkeypatch.setattr("kvferry.cli.blocks.run", lambda _: new_console().print("租户") or 0)
    assert main(["blocks"]) == 0
    assert stdout.buffer.getvalue().decode(encoding) == f"{expected}\n"
