"""The danger level of each route that accepts a POST. web/test_confirmations.py explains them."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Action:
    """The danger level of a route, the `query` of its page, and additional form `fields`. Both may
    refer to `objects`."""

    level: int
    query: str = ""
    fields: dict[str, str] = field(default_factory=dict)


PASSWORDS = {"password": "secret words", "again": "secret words"}

DANGER_LEVELS: dict[str, Action] = {
    # 0: reads, or prepares a change that another route confirms
    **dict.fromkeys(("check_value", "export_selected", "sizes", "test_recipient"), Action(0)),
    **dict.fromkeys(("download_snapshot", "download_saved", "browse_snapshot"), Action(0)),
    **dict.fromkeys(("copy_keys", "restore_keys", "move_keys", "delete_keys"), Action(0)),
    **dict.fromkeys(("import_keys", "import_keys_piece", "select_keys"), Action(0)),
    # 1: can be undone in one step
    **dict.fromkeys(("login", "logout", "password", "etcd_sign_in", "etcd_sign_out"), Action(1)),
    **dict.fromkeys(("theme", "favourite", "checklist"), Action(1)),
    **dict.fromkeys(("new_cluster", "edit_cluster"), Action(1)),
    **dict.fromkeys(("new_account", "account", "rename_account"), Action(1)),
    **dict.fromkeys(("recipients", "silence", "end_silence"), Action(1)),
    **dict.fromkeys(("backup_settings", "save_snapshot"), Action(1)),
    **dict.fromkeys(
        ("upload_snapshot", "upload_snapshot_piece", "new_snapshot_directory"), Action(1)
    ),
    **dict.fromkeys(("abort_job", "stop_key_job"), Action(1)),
    "new_key": Action(1, fields={"key": "/guarded/new", "value": "v"}),
    "edit_key": Action(1, "?key=/guarded/key", {"value": "v2", "step": "put"}),
    "restore_key": Action(1, "?key=/guarded/key&rev={revision}"),
    "snapshot_key": Action(1, "?file=none.db&key=/guarded/key"),
    "undo_put": Action(1, "?key=/guarded/key"),
    "rename_key": Action(1, "?key=/guarded/key"),
    "duplicate_key": Action(1, "?key=/guarded/key"),
    "grant_lease": Action(1, fields={"seconds": "600"}),
    "sample_data": Action(1),
    "remove_sample_data": Action(1),
    "keep_alive": Action(1),
    "new_user": Action(1, fields={"name": "eve", "with": "password", **PASSWORDS}),
    "new_role": Action(1, fields={"name": "writers"}),
    "try_passwords": Action(1),
    # 2: a dialog that names the object
    "delete_key": Action(2, "?key=/guarded/key"),
    "revoke_lease": Action(2),
    "end_client": Action(2, "?address=127.0.0.1:1"),
    "team_access": Action(2, "?name=team&key=/team/&kind=read&users=ada"),
    "grant_permission": Action(2, "?name=readers&kind=write&shape=prefix&key=/b/"),
    "reset_password": Action(2),
    "link_account": Action(2),
    "delete_account": Action(2),
    "remove_recipient": Action(2, "?id=1"),
    "remove_backup": Action(2),
    # 3: a plan page
    "remove_cluster": Action(3),
    "preview": Action(3),
    "free_space": Action(3, "?member={member}&revision={revision}"),
    "disarm": Action(3, "?kind=NOSPACE&member=4d"),
    "user_password": Action(3, "?name=ada", PASSWORDS),
    "user_role": Action(3, "?do=grant&user=ada&role=root"),
    "revoke_permission": Action(3, "?name=readers&key=/app/&range_end=/app0"),
    "delete_user": Action(3, "?name=ada"),
    "delete_role": Action(3, "?name=readers"),
    "add_member": Action(3, "?name=m9&peer_urls=http://127.0.0.1:1"),
    "promote_member": Action(3, "?member={learner}"),
    "update_member": Action(3, "?member={member}&peer_urls=http://127.0.0.1:1"),
    "move_leader": Action(3, "?member={learner}"),
    # 4: checks, and a reason for the audit
    "remove_member": Action(4, "?member={member}"),
    "enable_auth": Action(4),
    "disable_auth": Action(4),
}
