"""Runs the Python examples of one page for `tests/docs/runner.py`, with only the standard library.

Each line of input is a JSON pair of kind and code. The response is the status; the example's output
is written to the file that the argument names.
"""

import ast
import asyncio
import doctest
import json
import sys
import traceback
from contextlib import redirect_stderr, redirect_stdout


def run(kind: str, code: str, variables: dict[str, object], loop: asyncio.Runner) -> bool:
    if kind == "pycon":
        test = doctest.DocTestParser().get_doctest(code, {}, "example", None, 0)
        test.globs = variables
        runner = doctest.DocTestRunner(verbose=False, optionflags=doctest.ELLIPSIS)
        return not runner.run(test, clear_globs=False).failed
    compiled = compile(code, "example", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    if coroutine := eval(compiled, variables):
        loop.run(coroutine)
    return True


def main() -> None:
    variables: dict[str, object] = {"__name__": "__main__"}
    loop = asyncio.Runner()
    for line in sys.stdin:
        with open(sys.argv[1], "w") as output, redirect_stdout(output), redirect_stderr(output):
            try:
                has_passed = run(*json.loads(line), variables, loop)
            except Exception:
                traceback.print_exc()
                has_passed = False
        print(int(not has_passed), flush=True)


if __name__ == "__main__":
    main()
