"""URLs of the watch page."""

from django.urls import path

from console.pages.watch import views, views_export

pages = [
    path("/watch", views.watch, name="watch"),
    path("/watch/export", views_export.export, name="watch_export"),
]
