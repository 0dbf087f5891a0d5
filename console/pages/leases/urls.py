"""URLs of leases and locks."""

from django.urls import path

from console.pages.leases import views

pages = [
    path("/leases", views.leases, name="leases"),
    path("/leases/locks", views.locks, name="locks"),
    path("/leases/grant", views.grant_lease, name="grant_lease"),
    path("/lease/<str:lease>", views.lease, name="lease"),
    path("/lease/<str:lease>/keep-alive", views.keep_alive, name="keep_alive"),
    path("/lease/<str:lease>/revoke", views.revoke_lease, name="revoke_lease"),
]
