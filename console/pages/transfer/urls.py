"""URLs of import, export, copy and rewind."""

from django.urls import path

from console.pages.transfer import (
    views_export,
    views_import,
    views_job,
    views_move,
    views_rewind,
)

pages = [
    path("/keys/export", views_export.export, name="export_keys"),
    path("/keys/export-selected", views_export.export_selected, name="export_selected"),
    path("/keys/import", views_import.import_keys, name="import_keys"),
    path("/keys/copy", views_import.copy_keys, name="copy_keys"),
    path("/keys/move", views_move.move_keys, name="move_keys"),
    path("/keys/rewind", views_rewind.rewind, name="rewind"),
    path("/keys/jobs/<int:job>", views_job.key_job, name="key_job"),
    path("/keys/jobs/<int:job>/live", views_job.key_job_live, name="key_job_live"),
    path("/keys/jobs/<int:job>/stop", views_job.stop_key_job, name="stop_key_job"),
    path("/keys/jobs/<int:job>/resume", views_job.resume_key_job, name="resume_key_job"),
]
