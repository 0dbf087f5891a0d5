"""The lowest limit of a process's cgroup and its parents counts."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvserver.platform.process_limits import available_cores, available_memory_bytes

V1 = "4:memory:/a.slice/b.service\n2:cpu,cpuacct:/a.slice/b.service\n1:pids:/other\n0::/\n"
V2 = "0::/a.slice/b.service\n"


@pytest.mark.parametrize("limited", ["", "a.slice", "a.slice/b.service"])
@pytest.mark.parametrize("membership", [V1, V2], ids=["v1", "v2"])
def test_limit_at_any_level_counts(tmp_path: Path, monkeypatch, membership, limited) -> None:
    def write(name: str, text: str) -> None:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    def limit(cgroup: str, size: int, cores: int) -> None:
        if membership == V2:
            write(f"sys/fs/cgroup/{cgroup}/memory.max", f"{size}\n")
            write(f"sys/fs/cgroup/{cgroup}/memory.high", "max\n")
            write(f"sys/fs/cgroup/{cgroup}/cpu.max", f"{cores}00000 100000\n")
        else:
            write(f"sys/fs/cgroup/memory/{cgroup}/memory.limit_in_bytes", f"{size}\n")
            write(f"sys/fs/cgroup/cpu/{cgroup}/cpu.cfs_quota_us", f"{cores}00000\n")
            write(f"sys/fs/cgroup/cpu/{cgroup}/cpu.cfs_period_us", "100000\n")

    monkeypatch.setattr("kvserver.platform.system.processor_count", lambda: 8)
    write("proc/self/cgroup", membership)
    limit("other", 1000, 1)
    limit("a.slice/b.service", 4000, 4)
    limit(limited, 2000, 2)
    assert (available_memory_bytes(tmp_path), available_cores(tmp_path)) == (2000, 2)
