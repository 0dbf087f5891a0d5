"""The console's routes, their access rules and sample addresses."""

from __future__ import annotations

from django.urls import URLPattern, URLResolver, get_resolver

from console.web.access import Rule


def patterns(resolver: URLResolver) -> list[URLPattern]:
    found: list[URLPattern] = []
    for pattern in resolver.url_patterns:
        found += patterns(pattern) if isinstance(pattern, URLResolver) else [pattern]
    return found


ROUTES = {pattern.name: pattern for pattern in patterns(get_resolver())}


def rule_of(name: str) -> Rule:
    return ROUTES[name].callback.access_rule


SCRIPT = "/hostile/<script>document.title='owned'</script>"


BYTES = r"/hostile/%5Cxff%5Cxfe%5Cx80"


NUL = r"/hostile/nul%5Cx00key"


KEY = "?key=/app/config"


LEASED = "?key=/app/leased"


OBJECTS: dict[str, list[str]] = {
    "keys": [
        "/c/local/keys" + query
        for query in (
            *("", "?prefix=/hostile/", "?prefix=nothing", "?prefix=/app&sep=p"),
            *("?prefix=/app/&sep=none", "?prefix=/hostile/&rev={revision}&read=serializable"),
            *("?prefix=/keydeck-sample/&show=list", "?prefix=/registry/&show=list"),
        )
    ],
    "key": [
        "/c/local/key" + query
        for query in (
            *(LEASED, KEY + "&rev=2", "?key=/hostile/empty", "?key=/hostile/megabyte"),
            *(f"?key={BYTES}", f"?key={NUL}", f"?key={SCRIPT}"),
        )
    ],
    "edit_key": ["/c/local/key/edit" + LEASED],
    "delete_key": ["/c/local/key/delete" + KEY],
    "rename_key": ["/c/local/key/rename" + KEY],
    "duplicate_key": ["/c/local/key/duplicate" + LEASED],
    "delete_keys": [
        "/c/local/keys/delete" + more for more in ("?prefix=/app/", KEY + "&key=/app/flags")
    ],
    "restore_previous": [
        "/c/local/keys/restore-previous?start=/app/&end=/app0&revision={revision}"
    ],
    "preview": ["/c/local/keys/preview/{preview}"],
    "key_history": [
        "/c/local/key/history" + query
        for query in (KEY + "&a=1&b={revision}", "?key=/nothing", f"?key={SCRIPT}", f"?key={BYTES}")
    ],
    "restore_key": ["/c/local/key/restore" + KEY + "&rev={revision}"],
    "key_raw": ["/c/local/key/raw" + KEY],
    "key_revisions": ["/c/local/keys/revisions" + KEY],
    "key_access": ["/c/local/key/access" + KEY],
    "key_search": ["/c/local/keys/search" + more for more in ("", "?q=/app/", "?q=%3C&in=values")],
    "revision": ["/c/local/revision/{revision}"],
    "history": ["/c/local/history", "/c/local/history?show=deleted"],
    "watch": ["/c/local/watch", "/c/local/watch?prefix=/hostile/&prefix=/app/&hide=/app/a"],
    "lease": ["/c/local/lease/{lease}"],
    "revoke_lease": ["/c/local/lease/{lease}/revoke"],
    "hashes": ["/c/local/maintenance/hashes" + more for more in ("", "?start=1")],
    "compare_key": ["/c/local/maintenance/compare-key" + KEY],
    "free_space": ["/c/local/maintenance/free-space?member={member}"],
    "disarm": ["/c/local/maintenance/disarm?kind=NOSPACE&member={member}"],
    "browse_snapshot": ["/c/local/maintenance/snapshots/browse?file={file}"],
    "remove_backup": ["/c/local/maintenance/snapshots/remove?file={upload}"],
    "snapshot_key": ["/c/local/maintenance/snapshots/key?file={file}&key=/app/config"],
    "busiest_keys": ["/c/local/members/clients/keys" + more for more in ("", "?count")],
    "end_client": [
        "/c/local/members/clients/end?address=127.0.0.1:1" + watch for watch in ("", "&watch=3/0")
    ],
    "member": ["/c/local/member?member={member}"],
    "start_member": ["/c/local/members/start?member={member}"],
    "promote_member": ["/c/local/members/promote?member={member}"],
    "update_member": ["/c/local/members/update?member={member}"],
    "remove_member": ["/c/local/members/remove?member={member}"],
    "move_leader": ["/c/local/members/move-leader?member={member}"],
    "job": ["/c/local/maintenance/jobs/{job}"],
    "job_live": ["/c/local/maintenance/jobs/{job}/live"],
    "key_job": ["/c/local/keys/jobs/{key_job}"],
    "key_job_live": ["/c/local/keys/jobs/{key_job}/live"],
    "undo_key_job": ["/c/local/keys/jobs/{key_job}/undo"],
    "resume_key_job": ["/c/local/keys/jobs/{key_job}/resume"],
    "etcd_user": ["/c/local/user?name=ada"],
    "delete_user": ["/c/local/user/delete?name=ada"],
    "user_password": ["/c/local/user/password?name=ada"],
    "user_role": ["/c/local/user/role?do=grant&user=ada&role=readers"],
    "etcd_role": ["/c/local/role?name=readers"],
    "delete_role": ["/c/local/role/delete?name=readers"],
    "grant_permission": ["/c/local/role/grant?name=readers"],
    "revoke_permission": ["/c/local/role/revoke?name=readers&key=/app/&range_end=/app0"],
    "edit_cluster": ["/clusters/local"],
    "remove_cluster": ["/clusters/local/remove"],
    "account": ["/accounts/1"],
    "reset_password": ["/accounts/1/password"],
    "rename_account": ["/accounts/1/rename"],
    "link_account": ["/accounts/1/link"],
    "delete_account": ["/accounts/1/delete"],
    "remove_recipient": ["/alerts/recipients/remove?id={recipient}"],
    "guide": ["/guides/tutorial", "/guides/differences"],
    "palette": ["/go", "/go?q=/hostile/"],
}
REFUSED = dict.fromkeys(("backup_history", "backup_revision", "backup_restore"), 404)  # no backup
"""Routes whose sample address is answered with an error page, and its status."""
