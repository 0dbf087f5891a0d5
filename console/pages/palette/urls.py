"""URLs of the command palette."""

from django.urls import path

from console.pages.palette import views

pages = [path("go", views.palette, name="palette")]
cluster_pages = [
    path("/go", views.keys, name="palette_keys"),
    path("/go/search", views.search, name="palette_search"),
]
