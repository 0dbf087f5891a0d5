"""How the list of alerts shows an alert's text."""

from __future__ import annotations

from django.urls import reverse
from django.utils.timezone import now

from console.models import Alert
from tests.console.support.pages import select, texts


def test_command_in_an_alert_is_shown_as_code_and_never_as_markup(cluster, as_admin) -> None:
    text = "Run `kvctl <b>defrag</b>` on <i>m1</i>."
    Alert.objects.create(cluster=cluster, kind="near-quota", severity=1, text=text, fired_at=now())
    page = as_admin.get(reverse("alerts"))
    assert texts(page, "main small code") == ["kvctl <b>defrag</b>"]
    assert not select(page, "main small :is(b, i)")
