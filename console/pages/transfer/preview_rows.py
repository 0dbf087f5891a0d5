"""The rows of a preview, which compare each key's current value with its new value."""

from __future__ import annotations

from typing import Any

from console.cluster_api import Reader
from console.domain.records import Key
from console.domain.transfer.differences import Caution
from console.domain.values.diff import compare_bytes, compare_if_small
from console.domain.values.page_budget import COMPARED_BYTES_MAX, until_spent
from console.jobs.transfer.plan import Row
from console.web.long_work import without_limit


def listed_rows(reader: Reader, rows: list[Row]) -> list[dict[str, Any]]:
    """Return the template context of the first rows, as many as the page has time for. A row has no
    `diff` if there is nothing to compare, or if it `is_left_out` because a value is too large."""
    changes = [row.difference.change for row in rows]
    compared = [
        one.key for one in changes if one.value is not None and len(one.value) <= COMPARED_BYTES_MAX
    ]
    current = dict(zip(compared, reader.keys_at(compared, 0), strict=True))
    others = [Key(one.key, None, 0, 0, 0, 0) for one in changes if one.key not in current]
    current |= {key.key: key for key in reader.with_leases(others, 0) if key.mod_revision}
    contexts: list[dict[str, Any]] = []
    for row, change in until_spent(zip(rows, changes, strict=True)):
        now = current.get(change.key)
        context = _row_context(row, now)
        moves_to_unused_name = row.difference.origin is not None and now is None
        if change.value is not None and not moves_to_unused_name:
            if change.key in compared:
                before = now.value if now else None
                context["diff"] = compare_if_small(before, change.value)
            context["is_left_out"] = not context.get("diff")
        contexts.append(context)
    return contexts


def single_row(reader: Reader, row: Row) -> dict[str, Any]:
    """Return the template context of a row that is compared however large its values are."""
    change = row.difference.change
    now, _ = reader.key(change.key)
    diff = without_limit(compare_bytes, now.value if now else None, change.value)
    return _row_context(row, now) | {"diff": diff}


def _row_context(row: Row, current: Key | None) -> dict[str, Any]:
    """`current` is the key as it is in the cluster."""
    difference = row.difference
    cautions = difference.cautions & ~Caution.UNUSUAL  # which concerns the whole plan
    current_revision = current.mod_revision if current else 0
    return {
        "number": row.number,
        "is_selected": row.is_selected,
        "difference": difference,
        "cautions": [str(caution.name).lower() for caution in cautions],
        "is_stale": current_revision != difference.change.base,
        "now": current,
    }
