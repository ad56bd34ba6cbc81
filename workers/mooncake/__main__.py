"""``python -m kvferry.workers.mooncake COMMAND...`` runs a command, and its child processes, with our ``mooncake.store``."""

import os
import sys
from pathlib import Path

from kvferry.errors import ConfigError
from kvferry.workers.mooncake.settings import read_client_options


def _main(command: list[str]) -> None:
    if not command or command[0].startswith("-"):
        sys.exit("usage: KVFERRY_MOONCAKE_NAMESPACE=NAME python -m kvferry.workers.mooncake COMMAND [ARGUMENT...]")
    path = filter(None, (str(Path(__file__).with_name("overlay")), os.environ.get("PYTHONPATH")))
    try:
        # The settings are checked now, because an engine would report a mistake only after loading its model.
        read_client_options()
        os.execvpe(command[0], command, {**os.environ, "PYTHONPATH": os.pathsep.join(path)})  # noqa: S606 - the user's command
    except (ConfigError, OSError) as error:
        sys.exit(f"cannot run {command[0]}: {error}")


if __name__ == "__main__":
    _main(sys.argv[1:])
