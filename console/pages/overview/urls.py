"""URLs of the overview."""

from django.urls import path

from console.pages.overview import views

pages = [
    path("", views.overview, name="overview"),
    path("/overview/live", views.live, name="overview_live"),
]
