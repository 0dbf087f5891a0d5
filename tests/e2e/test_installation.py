"""Installing from a checkout, with `make run` and with pip. `test_release.py` installs wheels."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tests.console.support.serving import ServeProcess
from tests.machine.production_guide import TEXT
from tests.support.programs.checkout import copy_checkout, run
from tests.support.programs.tools import system_program

pytestmark = pytest.mark.system("release")

FAULTS = ("no C compiler", "mypy rejects the sources")


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A fresh checkout that compiles only one module, which takes seconds instead of minutes."""
    checkout = copy_checkout(tmp_path / "checkout")
    with open(checkout / "kvserver/platform/compiled.py", "a") as file:
        file.write('MODULES = {"membership": "ids"}\n')
    return checkout


def test_make_run_installs_what_serving_and_compiling_need_and_no_test_tools(
    checkout: Path, tmp_path: Path
) -> None:
    system_program("gcc")
    assert "about a minute" in run("make", ".venv/.installed-to-run", directory=checkout)
    for target in ("run", "cluster"):
        assert "install" not in run("make", "-s", "--dry-run", target, directory=checkout)
    assert "[test," in run("make", "--dry-run", "check", directory=checkout)
    assert not (checkout / ".venv/bin/pytest").exists()

    # At the lowest priority, the compilation would wait for the other tests to end.
    supervisor = checkout / "console/serving/supervisor.py"
    supervisor.write_text(supervisor.read_text().replace("os.nice(19)", "os.nice(0)"))
    served = ServeProcess(
        tmp_path / "data",
        environment={"KEYDECK_COMPILED": "", "XDG_CACHE_HOME": str(tmp_path)},
        command=[".venv/bin/python", "manage.py"],
        directory=checkout,
    )
    served.start()
    try:
        served.wait_until(lambda: any(tmp_path.glob("keydeck/compiled/*/keydeck__mypyc*.so")))
    finally:
        assert served.stop() == 0


def test_pip_installs_only_the_sources_if_compiling_is_disabled(
    checkout: Path, tmp_path: Path
) -> None:
    target = tmp_path / "installed"
    install = (sys.executable, "-m", "pip", "install", "--no-deps", f"--target={target}", ".")
    run(*install, directory=checkout, KEYDECK_COMPILED="0")
    assert not list(target.rglob("*.so"))
    assert "Keydeck Version" in run(target / "bin/kvserver", "--version", PYTHONPATH=str(target))


def test_second_build_omits_the_files_of_the_first(checkout: Path) -> None:
    system_program("gcc")
    build = (sys.executable, "-m", "pip", "wheel", "--no-deps", "--no-build-isolation", ".")
    run(*build, directory=checkout, KEYDECK_COMPILED="quick")
    [built] = checkout.glob("build/lib.*")
    for name in ("console/migrations/outdated.py", "kvserver/outdated.so"):
        (built / name).touch()
    run(*build, directory=checkout, KEYDECK_COMPILED="quick")
    with zipfile.ZipFile(next(checkout.glob("*.whl"))) as wheel:
        assert not [name for name in wheel.namelist() if "/outdated." in name]
        assert sum(name.endswith(".so") for name in wheel.namelist()) == 2


def build_wheel_despite(fault: str, checkout: Path, mode: str) -> Path:
    variables = {"KEYDECK_COMPILED": mode}
    if fault == "no C compiler":
        variables["CC"] = "absent-compiler"
    else:
        (checkout / "kvserver/membership/ids.py").write_text('rejected: int = ""\n')
    options = ("--no-deps", "--no-build-isolation", "--wheel-dir=dist")
    run(sys.executable, "-m", "pip", "wheel", *options, ".", directory=checkout, **variables)
    [wheel] = checkout.glob("dist/*.whl")
    return wheel


@pytest.mark.parametrize("fault", FAULTS)
def test_pip_falls_back_to_the_sources_if_compiling_fails(checkout: Path, fault: str) -> None:
    with zipfile.ZipFile(build_wheel_despite(fault, checkout, mode="")) as wheel:
        assert "kvserver/membership/ids.py" in wheel.namelist()
        assert not [name for name in wheel.namelist() if name.endswith(".so")]


@pytest.mark.parametrize("fault", FAULTS)
def test_pip_fails_if_compiling_is_required_and_fails(checkout: Path, fault: str) -> None:
    with pytest.raises(AssertionError, match=r"absent-compiler|Incompatible types"):
        build_wheel_despite(fault, checkout, mode="1")


@pytest.mark.parametrize("pip", ["Debian's", "newest"])
def test_production_build_uses_the_pinned_mypy_and_fails_if_it_cannot_compile(
    checkout: Path, tmp_path: Path, pip: str
) -> None:
    programs = tmp_path / "tools/bin"
    run("/usr/bin/python3", "-m", "venv", programs.parent, directory=tmp_path)
    if pip == "newest":
        run(programs / "pip", "install", "--upgrade", "pip", directory=tmp_path)
    (checkout / "kvserver/membership/ids.py").write_text('rejected: int = ""\n')
    [command] = [line for line in TEXT.splitlines() if " pip wheel " in line]
    result = subprocess.run(
        ["bash", "-c", f"{command} --verbose 2>&1"],
        cwd=checkout,
        env=os.environ | {"PATH": f"{programs}:{os.environ['PATH']}", "KEYDECK_COMPILED": ""},
        stdout=subprocess.PIPE,
        text=True,
    )
    [pinned] = re.findall(r"(?m)^mypy==(\S+)", (checkout / "constraints.txt").read_text())
    assert re.findall(r"Successfully installed .*\bmypy-(\d\S*)", result.stdout) == [pinned]
    assert result.returncode != 0 and "Incompatible types" in result.stdout
