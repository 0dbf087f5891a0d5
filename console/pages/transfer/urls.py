"""URLs of export, and of all changes to many keys."""

from django.urls import path

from console.pages.transfer import views_export, views_job, views_preview, views_sources

pages = [
    path("/keys/export", views_export.export, name="export_keys"),
    path("/keys/export-selected", views_export.export_selected, name="export_selected"),
    path("/keys/import", views_sources.import_keys, name="import_keys"),
    path("/keys/import/piece", views_sources.import_keys_piece, name="import_keys_piece"),
    path("/keys/copy", views_sources.copy_keys, name="copy_keys"),
    path("/keys/move", views_sources.move_keys, name="move_keys"),
    path("/keys/restore", views_sources.restore_keys, name="restore_keys"),
    path("/keys/restore-previous", views_sources.restore_previous, name="restore_previous"),
    path("/keys/delete", views_sources.delete_keys, name="delete_keys"),
    path("/keys/preview/<slug:token>", views_preview.preview, name="preview"),
    path("/keys/preview/<slug:token>/select", views_preview.select_keys, name="select_keys"),
    path("/keys/jobs/<int:job>", views_job.key_job, name="key_job"),
    path("/keys/jobs/<int:job>/live", views_job.key_job_live, name="key_job_live"),
    path("/keys/jobs/<int:job>/stop", views_job.stop_key_job, name="stop_key_job"),
    path("/keys/jobs/<int:job>/undo", views_job.undo_key_job, name="undo_key_job"),
    path("/keys/jobs/<int:job>/resume", views_job.resume_key_job, name="resume_key_job"),
]
