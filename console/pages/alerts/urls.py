"""URLs of alerts, silences, recipients and the delivery log."""

from django.urls import path

from console.pages.alerts import views, views_recipients

pages = [
    path("alerts", views.alerts, name="alerts"),
    path("alerts/silence", views.silence, name="silence"),
    path("alerts/silence/end", views.end_silence, name="end_silence"),
    path("alerts/deliveries", views_recipients.deliveries, name="deliveries"),
    path("alerts/recipients", views_recipients.recipients, name="recipients"),
    path("alerts/recipients/test", views_recipients.test_recipient, name="test_recipient"),
    path("alerts/recipients/remove", views_recipients.remove_recipient, name="remove_recipient"),
]
cluster_pages = [path("/alerts", views.cluster_alerts, name="cluster_alerts")]
