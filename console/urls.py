"""The console's URLs. None has a trailing slash."""

from django.conf import settings
from django.urls import URLPattern, URLResolver, include, path

from console.pages.accounts import single_sign_on
from console.pages.accounts import views as accounts
from console.pages.accounts import views_admin as accounts_admin
from console.pages.alerts.urls import cluster_pages as cluster_alert_pages
from console.pages.alerts.urls import pages as alert_pages
from console.pages.audit import views as audit
from console.pages.backups.urls import pages as backup_pages
from console.pages.charts.urls import pages as chart_pages
from console.pages.clusters import views as clusters
from console.pages.clusters import views_sign_in
from console.pages.guides import views as guides
from console.pages.history.urls import pages as history_pages
from console.pages.keys.urls import pages as key_pages
from console.pages.leases.urls import pages as lease_pages
from console.pages.maintenance.urls import pages as maintenance_pages
from console.pages.members.urls import pages as member_pages
from console.pages.overview.urls import pages as overview_pages
from console.pages.palette.urls import cluster_pages as palette_pages
from console.pages.palette.urls import pages as palette
from console.pages.transfer.urls import pages as transfer_pages
from console.pages.users.urls import pages as user_pages
from console.pages.watch.urls import pages as watch_pages

cluster_pages = [
    *overview_pages,
    *chart_pages,
    *cluster_alert_pages,
    *key_pages,
    *transfer_pages,
    *history_pages,
    *watch_pages,
    *palette_pages,
    *lease_pages,
    *maintenance_pages,
    *backup_pages,
    *member_pages,
    *user_pages,
    path("/sign-in", views_sign_in.etcd_sign_in, name="etcd_sign_in"),
    path("/sign-out", views_sign_in.etcd_sign_out, name="etcd_sign_out"),
]

urlpatterns: list[URLPattern | URLResolver] = [
    path("", clusters.home, name="home"),
    path("login", accounts.sign_in, name="login"),
    path("login/sso", single_sign_on.sso_start, name="sso_start"),
    path("login/sso/end", single_sign_on.sso_end, name="sso_end"),
    path("logout", accounts.sign_out, name="logout"),
    path("password", accounts.password, name="password"),
    path("theme", accounts.theme, name="theme"),
    path("c/<slug:cluster>", include(cluster_pages)),
    *palette,
    path("guides", guides.index, name="guides"),
    path("guides/<slug:topic>", guides.guide, name="guide"),
    path("audit", audit.audit, name="audit"),
    path("audit/export", audit.export, name="audit_export"),
    path("clusters", clusters.clusters, name="clusters"),
    path("clusters/live", clusters.clusters_live, name="clusters_live"),
    path("clusters/new", clusters.new_cluster, name="new_cluster"),
    path("clusters/<slug:slug>", clusters.edit_cluster, name="edit_cluster"),
    path("clusters/<slug:slug>/remove", clusters.remove_cluster, name="remove_cluster"),
    *alert_pages,
    path("accounts", accounts_admin.accounts, name="accounts"),
    path("accounts/new", accounts_admin.new_account, name="new_account"),
    path("accounts/<int:pk>", accounts_admin.account, name="account"),
    path("accounts/<int:pk>/password", accounts_admin.reset_password, name="reset_password"),
    path("accounts/<int:pk>/rename", accounts_admin.rename_account, name="rename_account"),
    path("accounts/<int:pk>/link", accounts_admin.link_account, name="link_account"),
    path("accounts/<int:pk>/delete", accounts_admin.delete_account, name="delete_account"),
]
if settings.BASE_PATH:
    urlpatterns = [path(f"{settings.BASE_PATH[1:]}/", include(urlpatterns))]

handler400 = "console.web.errors.bad_request"
handler403 = "console.web.errors.permission_denied"
handler404 = "console.web.errors.not_found"
handler500 = "console.web.errors.server_error"
