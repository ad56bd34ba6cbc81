"""Starts vLLM's API server as a program would that has its configuration in code, where the plug-in cannot see it."""

import sys

import uvloop
from vllm.entrypoints.cli.serve import make_arg_parser
from vllm.entrypoints.launchers.api_server.entry import run_server
from vllm.utils.argparse_utils import FlexibleArgumentParser

from tests.vllm.support.launchers.forking import fork_workers

if __name__ == "__main__":
    _, _, model, *flags = sys.argv
    del sys.argv[1:]
    fork_workers()
    parser = make_arg_parser(FlexibleArgumentParser())
    uvloop.run(run_server(parser.parse_args([f"--model={model}", *flags])))
