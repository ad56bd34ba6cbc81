"""Entry point for ``python -m kvferry.cli``, which ``kvferry up`` uses to start its processes without relying on PATH."""

import sys

from kvferry.cli import main

sys.exit(main())
