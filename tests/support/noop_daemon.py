"""Runs the daemon command in its arguments on the no-op verbs provider, whose files go to the directory before that."""

import sys
from pathlib import Path

from kvferry.bench.handoff.noop import NoopProvider
from kvferry.cli import main

if __name__ == "__main__":
    NoopProvider(Path(sys.argv[1])).install()
    sys.argv[1:] = sys.argv[sys.argv.index("daemon") :]
    sys.exit(main())
