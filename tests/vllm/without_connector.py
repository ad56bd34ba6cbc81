"""Runs the ``vllm`` command without the ``--kv-transfer-config`` that the test launcher gives every server."""

import sys

if __name__ == "__main__":
    from vllm.entrypoints.cli.main import main

    sys.argv = [each for each in sys.argv if not each.startswith("--kv-transfer-config")]
    main()
