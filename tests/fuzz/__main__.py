"""Fuzzes the targets one after the other, each in its own process, or replays a saved input."""

from __future__ import annotations

import argparse
import hashlib
import io
import itertools
import multiprocessing
import os
import random
import sys
import tempfile
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, redirect_stderr
from importlib import import_module
from pathlib import Path

try:
    import atheris
except ImportError:
    atheris = None

FAILURES = Path("build/fuzz")
ROOT = str(Path(__file__).parents[2])
FIRST_INPUTS = 20


class Fuzzer:
    """Fuzzes one target. It continues after a failure, and saves one input for each failing
    location."""

    def __init__(self, target: str, seed: int, seconds: float) -> None:
        self._runner = import_module("tests.fuzz.runner")
        self._target, self._seed, self._seconds = target, seed, seconds
        self._places: set[str] = set()
        self.inputs = multiprocessing.Value("q", 0)
        self.failures = multiprocessing.Value("q", 0)

    def run(self, corpus: str) -> None:
        inputs = map(self._runner.random_input, itertools.count(self._seed << 32))
        if atheris is None:
            end = time.monotonic() + self._seconds
            while time.monotonic() < end:
                self._try(next(inputs))
            return
        for number in range(FIRST_INPUTS):
            Path(corpus, str(number)).write_bytes(next(inputs))
        options = {
            "seed": self._seed,
            "max_total_time": max(1, round(self._seconds)),
            "max_len": self._runner.INPUT_BYTES,
            "len_control": 0,
            "reduce_inputs": 0,
            "timeout": 300,  # for a hang outside of Python
            "report_slow_units": 300,
            "artifact_prefix": f"{FAILURES}/{self._target}-",
            "print_funcs": 0,
        }
        arguments = ["fuzz", corpus, *(f"-{name}={value}" for name, value in options.items())]
        with (FAILURES / f"{self._target}.log").open("w") as log:
            os.dup2(log.fileno(), sys.stderr.fileno())
        atheris.Setup(arguments, self._try, custom_mutator=self._mutate)
        atheris.Fuzz()

    def _mutate(self, data: bytes, size_max: int, seed: int) -> bytes:
        """Mutate an input, usually by replacing its end: that keeps its first steps and varies the
        rest."""
        source = random.Random(seed)
        if source.random() < 0.4:
            return atheris.Mutate(data, size_max)
        kept = data[: source.randrange(2 ** source.randrange(13))]
        return (kept + source.randbytes(size_max))[:size_max]

    def _try(self, data: bytes) -> None:
        self.inputs.value += 1
        try:
            self._runner.run(self._target, data)
        except (Exception, self._runner.Hang) as error:
            frames = traceback.extract_tb(error.__traceback__)
            project_frames = [
                f for f in frames if f.filename.startswith(ROOT) and ".venv" not in f.filename
            ]
            place = f"{type(error)} {project_frames[-1].filename}:{project_frames[-1].lineno}"
            if place not in self._places:
                self._places.add(place)
                self.failures.value += 1
                path = FAILURES / f"{self._target}-{hashlib.sha256(data).hexdigest()[:12]}"
                path.write_bytes(data)
                traceback.print_exception(error, limit=-8, file=sys.stdout)
                print(f"Replay it with: make fuzz INPUT={path}\n", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=5, help="for all targets together")
    parser.add_argument("--seed", type=int, default=random.randrange(1, 2**31))
    parser.add_argument("--target", default="", help="names with commas; default: all")
    parser.add_argument("--input", type=Path, help="a saved input to replay")
    options = parser.parse_args()
    is_guided = atheris is not None and options.input is None
    with _instrumented() if is_guided else nullcontext():
        runner = import_module("tests.fuzz.runner")
        if options.input is not None:
            runner.run(options.input.name.partition("-")[0], options.input.read_bytes())
            print("The input passes.")
            return 0
        targets = options.target.split(",") if options.target else runner.TARGETS
        if not set(targets) <= set(runner.TARGETS):
            sys.exit(f"The targets are {', '.join(runner.TARGETS)}.")
        for target in targets:
            runner.load(target)
    how = "guided by coverage" if is_guided else "random inputs, because atheris isn't installed"
    print(f"SEED={options.seed}, {how}", flush=True)
    FAILURES.mkdir(parents=True, exist_ok=True)
    seconds = 60 * options.minutes / len(targets)
    failed = [target for target in targets if not _passes(target, options.seed, seconds)]
    print(f"Failed: {', '.join(failed)}; see {FAILURES}/" if failed else "No failures.")
    return int(bool(failed))


@contextmanager
def _instrumented() -> Iterator[None]:
    """Instrument kvserver's imports for coverage, without printing the name of every module."""
    with redirect_stderr(io.StringIO()), atheris.instrument_imports(include=["kvserver"]):
        yield


def _passes(target: str, seed: int, seconds: float) -> bool:
    fuzzer = Fuzzer(target, seed, seconds)
    with tempfile.TemporaryDirectory(prefix="keydeck-fuzz-") as corpus:
        process = multiprocessing.get_context("fork").Process(target=fuzzer.run, args=(corpus,))
        process.start()
        process.join()
    if process.exitcode:
        print(f"The process ended with {process.exitcode}; see {FAILURES}/{target}.log")
    failures = fuzzer.failures.value + bool(process.exitcode)
    print(f"{target}: {fuzzer.inputs.value} inputs, {failures} failures", flush=True)
    return not failures


if __name__ == "__main__":
    sys.exit(main())
