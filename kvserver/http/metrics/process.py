"""Metrics of this process and its event loop (spec/observability.md §2.7)."""

from __future__ import annotations

import resource

import psutil

from kvserver.http.monitoring_app import ScrapeCounters
from kvserver.member.periodic_tasks import PeriodicTasks
from kvserver.observability.metrics import Registry
from kvserver.transport.memory_budget import MemoryBudget


def register_process(registry: Registry) -> None:
    def cpu() -> float:
        usage = resource.getrusage(resource.RUSAGE_SELF)
        return usage.ru_utime + usage.ru_stime

    def open_files() -> int:
        return psutil.Process().num_fds()

    def files_max() -> int:
        soft_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return soft_limit

    def received_bytes() -> int:
        interfaces = psutil.net_io_counters(pernic=True).values()
        return sum(interface.bytes_recv for interface in interfaces)

    def sent_bytes() -> int:
        interfaces = psutil.net_io_counters(pernic=True).values()
        return sum(interface.bytes_sent for interface in interfaces)

    def memory_max() -> float:
        soft_limit, _ = resource.getrlimit(resource.RLIMIT_AS)
        return float(2**64 - 1 if soft_limit == resource.RLIM_INFINITY else soft_limit)

    registry.gauge(
        "process_resident_memory_bytes",
        "Resident memory.",
        lambda: psutil.Process().memory_info().rss,
    )
    registry.gauge(
        "process_virtual_memory_bytes",
        "Virtual memory.",
        lambda: psutil.Process().memory_info().vms,
    )
    registry.gauge("process_virtual_memory_max_bytes", "The limit of virtual memory.", memory_max)
    registry.counter("process_cpu_seconds_total", "User and system CPU time.", cpu)
    registry.gauge(
        "process_start_time_seconds",
        "Unix time at which the process started.",
        lambda: psutil.Process().create_time(),
    )
    registry.gauge("process_open_fds", "Open file descriptors.", open_files)
    registry.gauge("os_fd_used", "Open file descriptors.", open_files)
    registry.gauge("process_max_fds", "The limit of file descriptors.", files_max)
    registry.gauge("os_fd_limit", "The limit of file descriptors.", files_max)
    registry.counter("process_network_receive_bytes_total", "Received bytes.", received_bytes)
    registry.counter("process_network_transmit_bytes_total", "Sent bytes.", sent_bytes)


def register_event_loop(
    registry: Registry, periodic: PeriodicTasks, scrapes: ScrapeCounters
) -> None:
    registry.gauge(
        "keydeck_loop_lag_seconds_max",
        "The longest pause of the event loop in the last minute.",
        lambda: periodic.lag.max_seconds,
    )
    registry.histogram(
        "keydeck_loop_lag_seconds",
        "Pauses of the event loop, probed every 10 ms.",
        periodic.lag.histogram,
    )
    registry.gauge(
        "promhttp_metric_handler_requests_in_flight", "Running scrapes.", lambda: scrapes.in_flight
    )
    registry.labelled(
        "promhttp_metric_handler_requests_total",
        "counter",
        "Scrapes by HTTP status.",
        lambda: [({"code": str(code)}, count) for code, count in scrapes.by_code.items()],
    )


def register_memory_budget(registry: Registry, budget: MemoryBudget) -> None:
    """Register the metrics of the memory budget for clients. A *share* is the part of the budget
    for one purpose, such as requests or responses."""

    def used_bytes() -> list[tuple[dict[str, str], int]]:
        budget.refresh()
        return [({"share": share.name}, share.used_bytes) for share in budget.shares]

    registry.labelled(
        "keydeck_memory_budget_bytes",
        "gauge",
        "The limit of each share of --memory-budget-bytes. The share for uploads is additional.",
        lambda: [({"share": share.name}, share.limit_bytes) for share in budget.shares],
    )
    registry.labelled(
        "keydeck_memory_budget_used_bytes",
        "gauge",
        "The memory that clients hold or have reserved.",
        used_bytes,
    )
    registry.labelled(
        "keydeck_memory_budget_waiting",
        "gauge",
        "Calls that are waiting for memory.",
        lambda: [({"share": share.name}, share.waiting_count) for share in budget.shares],
    )
    registry.labelled(
        "keydeck_memory_budget_shortage_seconds",
        "gauge",
        "How long calls have been waiting for memory, if 3 s or more. "
        "The label `client` names the client that holds the most memory.",
        lambda: [
            ({"share": share.name, "client": shortage.address}, shortage.seconds)
            for share, shortage in budget.shortages.items()
        ],
    )
    registry.labelled(
        "keydeck_memory_budget_waits_total",
        "counter",
        "How often a call had to wait for memory.",
        lambda: [({"share": share.name}, share.waits_total) for share in budget.shares],
    )
    registry.labelled(
        "keydeck_memory_budget_closed_connections_total",
        "counter",
        "Client connections that were closed to free memory, by reason: stalled or flood.",
        lambda: [({"reason": reason}, count) for reason, count in budget.closed_total.items()],
    )
