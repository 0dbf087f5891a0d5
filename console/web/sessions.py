"""The session engine: Django's, except that a request saves only the values that it has changed.

Django saves the whole session, so a slow request would undo a sign-out of etcd in another tab."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

from django.contrib.sessions.backends import db
from django.db import transaction


class SessionStore(db.SessionStore):
    def __init__(self, session_key: str | None = None) -> None:
        super().__init__(session_key)
        self._unchanged: dict[str, Any] = {}

    def load(self) -> dict[str, Any]:
        values: dict[str, Any] = super().load()
        self._unchanged = deepcopy(values)
        return values

    def save(self, must_create: bool = False) -> None:
        with transaction.atomic():
            if not must_create:
                self._adopt_changes_of_other_requests()
            super().save(must_create)
        self._unchanged = deepcopy(dict(self.items()))

    def _adopt_changes_of_other_requests(self) -> None:
        own = dict(self.items())
        row = self.model.objects.select_for_update().filter(pk=self.session_key).first()
        if row is None:
            return
        merged = self.decode(row.session_data)
        for key in self._unchanged.keys() - own.keys():
            merged.pop(key, None)
        merged |= {key: value for key, value in own.items() if value != self._unchanged.get(key)}
        self.clear()
        self.update(merged)
