"""URLs of the history pages."""

from django.urls import path

from console.pages.history import views_key, views_range, views_restore

pages = [
    path("/key/history", views_key.key_history, name="key_history"),
    path("/key/restore", views_restore.restore_key, name="restore_key"),
    path("/history", views_range.history, name="history"),
    path("/revision/<int:revision>", views_range.revision, name="revision"),
]
