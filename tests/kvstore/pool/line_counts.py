"""Measures the work of a pool operation in executed lines, which do not depend on timing."""

import sys


def count_lines(operation, pool):
    num_lines = 0
    before = sys.gettrace()

    def trace(frame, event, argument):
        nonlocal num_lines
        num_lines += event == "line" and "kvstore" in frame.f_code.co_filename
        return trace

    sys.settrace(trace)
    try:
        return operation(pool), num_lines
    finally:
        sys.settrace(before)
