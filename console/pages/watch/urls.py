"""URLs of the watch page."""

from django.urls import path

from console.pages.watch import views

pages = [
    path("/watch", views.watch, name="watch"),
]
