"""URLs of the overview."""

from django.urls import path

from console.pages.overview import views, views_checklist, views_sample_data

pages = [
    path("", views.overview, name="overview"),
    path("/overview/live", views.live, name="overview_live"),
    path("/get-started", views_checklist.checklist, name="checklist"),
    path("/sample-data", views_sample_data.sample_data, name="sample_data"),
    path("/sample-data/remove", views_sample_data.remove_sample_data, name="remove_sample_data"),
]
