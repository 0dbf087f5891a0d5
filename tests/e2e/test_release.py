"""What `make dist` builds is complete, and works without the repository."""

from __future__ import annotations

import json
import sys
import tarfile
import tomllib
import urllib.request
import zipfile
from collections.abc import Iterator
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import pytest
import yaml
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from kvserver import __version__
from kvserver.platform.compiled import SHARED_LIBRARY, source_files
from kvserver.testing.ports import free_port
from tests.console.support.serving import ServeProcess
from tests.docs.runner import run_page
from tests.support.kubernetes.image import Builder
from tests.support.members.servers import wait_until
from tests.support.programs.checkout import copy_checkout, run
from tests.support.programs.etcd_binaries import REPOSITORY
from tests.support.programs.restricted import check_requirements
from tests.support.programs.tools import kubernetes_programs, newest_python, system_program
from tests.support.tiers import missing

pytestmark = pytest.mark.system("release")

NAME = f"keydeck-{__version__}"
PURE = f"{NAME}-py3-none-any.whl"
COMPILED = f"{NAME}-cp3*-manylinux*.whl"
UV = Path(sys.executable).with_name("uv")
PYPROJECT = REPOSITORY / "pyproject.toml"
EXTRAS = ("backup", "operator", "postgres", "tracing")
PINNED = (f"--constraints={REPOSITORY}/constraints.txt",)
# For uv, a wheel's dependencies are not direct ones.
LOWEST = ("--resolution=lowest-direct", f"-r{PYPROJECT}", *(f"--extra={name}" for name in EXTRAS))
INSTALLATIONS = {
    "compiled": (COMPILED, PINNED),
    "lowest-versions": (PURE, LOWEST),
    "newest-python": (PURE, PINNED),
}


@pytest.fixture(scope="module")
def builder() -> Builder:
    return Builder()


@pytest.fixture(scope="module")
def dist(builder: Builder, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The result of `make dist` in a copy of the checkout that shares its environment."""
    if sys.version_info[:2] != (3, 11):
        missing("the image's Python, 3.11", "run `make clean test-system PYTHON=python3.11`")
    system_program("gcc")
    kubernetes_programs()
    checkout = copy_checkout(tmp_path_factory.mktemp("checkout"))
    (checkout / ".venv").symlink_to(sys.prefix)
    builder.make("dist", "QUICK=1", f"--directory={checkout}", "--old-file=.venv/.installed")
    return checkout / "dist"


@pytest.fixture(scope="module", params=INSTALLATIONS)
def installation(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def programs(dist: Path, installation: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The `bin` directory of an environment that was empty before a wheel was installed."""
    wheel, options = INSTALLATIONS[installation]
    python = newest_python() if installation == "newest-python" else sys.executable
    environment = tmp_path_factory.mktemp(installation)
    run(UV, "venv", f"--python={python}", environment)
    run(UV, "pip", "install", f"--python={environment}", *options, *dist.glob(wheel))
    return environment / "bin"


@pytest.fixture(autouse=True)
def without_checkout(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Keep programs from using the checkout's sources, settings and compiled modules."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KEYDECK_COMPILED", "0")
    for name in ("PYTHONPATH", "PYTHONDONTWRITEBYTECODE", "DJANGO_SETTINGS_MODULE"):
        monkeypatch.delenv(name, raising=False)


def files_of(dist: Path, pattern: str) -> set[str]:
    with zipfile.ZipFile(*dist.glob(pattern)) as wheel:
        return {entry.filename for entry in wheel.infolist() if not entry.is_dir()}


def fetch(url: str) -> str:
    with urllib.request.urlopen(url) as response:
        return response.read().decode()


def test_release_has_all_files_and_their_checksums(dist: Path) -> None:
    [compiled] = dist.glob(COMPILED)
    expected = {f"{NAME}.tar.gz", PURE, compiled.name, f"{NAME}-image.tar", f"{NAME}.tgz"}
    expected.add(f"keydeck_client-{__version__}-py3-none-any.whl")
    expected |= {f"keydeck-{part}.yaml" for part in ("operator", "console")}
    assert {file.name for file in dist.iterdir()} == {*expected, "SHA256SUMS"}
    checked = run("sha256sum", "--check", "--strict", "SHA256SUMS", directory=dist)
    assert set(checked.splitlines()) == {f"{name}: OK" for name in expected}


def test_pure_wheel_has_every_file_of_the_packages_and_the_licenses(dist: Path) -> None:
    folders = {"kvserver": "", "console": "", "static": "console/", "templates": "console/"}
    expected = {
        f"{parent}{file.relative_to(REPOSITORY)}"
        for folder, parent in folders.items()
        for file in (REPOSITORY / folder).rglob("*.*")
        if file.suffix != ".pyc"
    }
    expected |= {"kvserver/py.typed", "kvserver/docs/tutorial.md", "kvserver/docs/img/history.png"}
    expected.add(f"{NAME}.dist-info/licenses/LICENSE")
    files = files_of(dist, PURE)
    assert expected - files == set()
    assert not [name for name in files if name.endswith((".so", ".pyc"))]


def test_compiled_wheel_has_the_same_files_and_every_compiled_module(dist: Path) -> None:
    modules = [file.relative_to(REPOSITORY).with_suffix("") for file in source_files()]
    extensions = {f"{module}{EXTENSION_SUFFIXES[0]}" for module in (*modules, SHARED_LIBRARY)}
    assert files_of(dist, COMPILED) == files_of(dist, PURE) | extensions


def test_chart_has_the_version_of_the_package_and_runs_its_image(dist: Path) -> None:
    helm, chart = kubernetes_programs() / "helm", dist / f"{NAME}.tgz"
    described = yaml.safe_load(run(helm, "show", "chart", chart))
    assert described["version"] == described["appVersion"] == __version__
    with tarfile.open(dist / f"{NAME}-image.tar") as archive:
        [manifest] = json.load(archive.extractfile("manifest.json"))
    assert any(tag.endswith(f"/library/keydeck:{__version__}") for tag in manifest["RepoTags"])
    rendered = run(helm, "template", "--include-crds", chart)
    assert f"image: keydeck:{__version__}\n" in rendered
    assert "kind: CustomResourceDefinition" in rendered


@pytest.fixture
def container(builder: Builder, dist: Path) -> Iterator[str]:
    name = builder.run("buildah", "from", "--quiet", f"docker-archive:{dist}/{NAME}-image.tar")
    yield name
    builder.run("buildah", "rm", name)


def test_container_image_has_all_programs_and_serves_requests(
    builder: Builder, container: str
) -> None:
    def inside(*command: str) -> str:
        return builder.run("buildah", "run", container, "--", *command)

    assert "uid=0(root)" in inside("id")
    assert "uid=65532(keydeck) gid=65532(keydeck)" in inside("id", "keydeck")
    assert "Run" in inside("python", "-m", "kvserver.operator", "--help")
    assert "serve" in inside("keydeck", "--help")
    client, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    flags = [
        "--data-dir=/var/lib/etcd",
        f"--listen-client-urls={client}",
        f"--advertise-client-urls={client}",
        f"--listen-peer-urls={peer}",
        f"--initial-advertise-peer-urls={peer}",
        f"--initial-cluster=default={peer}",
    ]
    server = builder.start("buildah", "run", container, "--", "/usr/local/bin/etcd", *flags)
    try:
        health = ("etcdctl", f"--endpoints={client}", "endpoint", "health")

        def is_healthy() -> bool:
            assert server.poll() is None
            try:
                return "is healthy" in inside("sh", "-c", f"{' '.join(health)} 2>&1")
            except AssertionError:
                return False

        wait_until(is_healthy, 120, "the server is healthy")
        inside("etcdctl", f"--endpoints={client}", "put", "a", "1")
        assert inside("etcdctl", f"--endpoints={client}", "get", "a").split() == ["a", "1"]
        assert json.loads(fetch(f"{client}/version"))["build"] == "compiled"
    finally:
        server.terminate()
        server.wait(60)


def test_installed_programs_have_the_version_of_the_package(programs: Path) -> None:
    assert f"Keydeck Version: {__version__}\n" in run(programs / "kvserver", "--version")
    assert run(programs / "keydeck", "--version") == f"keydeck {__version__}\n"


@pytest.mark.parametrize("tool", ["kvctl", "kvutl"])
def test_installed_command_line_tools_start(programs: Path, tool: str) -> None:
    output = run(programs / tool, "kubernetes", "decode", "--help")
    assert output.startswith("Usage: ")  # and not with a warning
    assert "as YAML or JSON" in output


def test_installed_server_and_console_start(
    programs: Path, installation: str, tmp_path: Path
) -> None:
    served = ServeProcess(tmp_path / "data", command=[f"{programs}/keydeck"], directory=tmp_path)
    served.start()
    try:
        assert "Keydeck" in fetch(f"{served.base}/login")
        assert "{" in fetch(f"{served.base}/static/console.css")
        build = json.loads(fetch(f"{served.client_url}/version"))["build"]
        assert build == ("compiled" if installation == "compiled" else "python")
        assert Path(f"/proc/{served.member_pid()}/cwd").readlink() == tmp_path
    finally:
        assert served.stop() == 0


def test_tutorial_works_with_the_installed_programs(programs: Path) -> None:
    check_requirements()
    run_page(REPOSITORY / "docs/tutorial.md", programs)


def test_installed_pytest_fixture_starts_a_member(programs: Path, tmp_path: Path) -> None:
    Path("test_example.py").write_text(
        "import subprocess\n"
        "def test_put(keydeck):\n"
        f"    command = ['{programs}/kvctl', '--endpoints', keydeck.endpoint, 'put', 'a', '1']\n"
        "    assert subprocess.check_output(command) == b'OK\\n'\n"
    )
    python = programs / "python"
    # In another directory, so that pytest's dependencies hide no missing one of Keydeck.
    run(UV, "pip", "install", f"--python={python}", "--target=lib", *PINNED, "pytest")
    assert "1 passed" in run(python, "-m", "pytest", "test_example.py", PYTHONPATH="lib")


@pytest.mark.parametrize("installation", ["lowest-versions"], indirect=True)
def test_every_lower_bound_can_be_installed(programs: Path) -> None:
    listed = json.loads(
        run(UV, "pip", "list", "-q", "--format=json", f"--python={programs}/python")
    )
    installed = {canonicalize_name(row["name"]): Version(row["version"]) for row in listed}
    project = tomllib.loads(PYPROJECT.read_text())["project"]
    extras = (text for name in EXTRAS for text in project["optional-dependencies"][name])
    for requirement in map(Requirement, (*project["dependencies"], *extras)):
        if requirement.name == "keydeck":  # one extra includes another
            continue
        [lowest] = (bound.version for bound in requirement.specifier if bound.operator == ">=")
        assert installed[canonicalize_name(requirement.name)] == Version(lowest), requirement
    assert "Run" in run(programs / "python", "-m", "kvserver.operator", "--help")
