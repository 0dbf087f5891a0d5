"""URLs of the member pages."""

from django.urls import path

from console.pages.members import views, views_change, views_clients, views_member, views_recovery

pages = [
    path("/member", views_member.member, name="member"),
    path("/members/recovery", views_recovery.recovery, name="recovery"),
    path("/members/clients", views_clients.clients, name="clients"),
    path("/members/clients/keys", views_clients.busiest_keys, name="busiest_keys"),
    path("/members/clients/end", views_clients.end_client, name="end_client"),
    path("/members/start", views.start_member, name="start_member"),
    path("/members/replace", views.replace_member, name="replace_member"),
    path("/members/add", views_change.add_member, name="add_member"),
    path("/members/promote", views_change.promote_member, name="promote_member"),
    path("/members/update", views_change.update_member, name="update_member"),
    path("/members/remove", views_change.remove_member, name="remove_member"),
    path("/members/move-leader", views_change.move_leader, name="move_leader"),
]
