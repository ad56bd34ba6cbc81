import sys

from tests.benchmarks.runner import run_benchmark

if __name__ == "__main__":
    sys.exit(run_benchmark(sys.argv[1:] or ["--help"]))
