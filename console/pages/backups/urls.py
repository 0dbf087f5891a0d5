"""URLs of snapshots, uploaded backups, and the changes in the continuous backup."""

from django.urls import path

from console.pages.backups import (
    views_backup,
    views_changes,
    views_page,
    views_removal,
    views_snapshots,
    views_uploads,
)

pages = [
    path("/maintenance/snapshots", views_page.snapshots, name="snapshots"),
    path("/maintenance/snapshots/live", views_page.live, name="snapshots_live"),
    path("/maintenance/snapshots/list", views_page.snapshot_list, name="snapshot_list"),
    path("/maintenance/snapshots/save", views_snapshots.save_snapshot, name="save_snapshot"),
    path("/maintenance/snapshots/settings", views_snapshots.save_settings, name="backup_settings"),
    path(
        "/maintenance/snapshots/new-directory",
        views_snapshots.new_snapshot_directory,
        name="new_snapshot_directory",
    ),
    path(
        "/maintenance/snapshots/download",
        views_snapshots.download_snapshot,
        name="download_snapshot",
    ),
    path(
        "/maintenance/snapshots/<int:snapshot>/download",
        views_snapshots.download_saved,
        name="download_saved",
    ),
    path("/maintenance/snapshots/upload", views_uploads.upload_snapshot, name="upload_snapshot"),
    path(
        "/maintenance/snapshots/upload/piece",
        views_uploads.upload_snapshot_piece,
        name="upload_snapshot_piece",
    ),
    path("/maintenance/snapshots/remove", views_removal.remove_backup, name="remove_backup"),
    path("/maintenance/snapshots/browse", views_backup.browse, name="browse_snapshot"),
    path("/maintenance/snapshots/key", views_backup.snapshot_key, name="snapshot_key"),
    path("/history/backup", views_changes.backup_history, name="backup_history"),
    path("/history/backup/revision", views_changes.backup_revision, name="backup_revision"),
    path("/history/backup/restore", views_changes.backup_restore, name="backup_restore"),
]
