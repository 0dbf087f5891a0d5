"""Keys and values that are likely to break a page."""

from __future__ import annotations

KEYS: dict[bytes, bytes] = {
    b"/app/config": b'{"currency": "EUR", "retries": 3, "tags": ["<b>", null, true, 1.50]}',
    b"/app/flags": b"new-checkout: true\nrefunds: false\n",
    b"/hostile/<script>document.title='owned'</script>": b"<img src=x onerror=alert(1)>",
    "/hostile/\u202etxt.exe".encode(): "\u202eright to left".encode(),
    b"/hostile/nul\x00key": b"\x00",
    b"/hostile/\xff\xfe\x80": bytes(range(256)),
    b"/hostile/empty": b"",
    b"/hostile/megabyte": b"0123456789abcdef" * 65536,
    b"/hostile/" + b"long-segment-" * 30: b"x" * 3000,
    b"no-slash": b"plain",
}


HOSTILE = {
    b"<script>alert(1)</script>": b"<img src=x onerror=alert(1)>",
    "\u202egpj.exe".encode(): "\u202eright to left".encode(),
    b"nul\x00key": b"\x00",
    b"\xff\xfe\x80": b"\xff\x00\xc3",
    b"empty": b"",
    b"'\"&quot;": b"'\"&amp;",
    b"../../etc": b"dots",
    b" blanks ": b" ",
    b"cr\r\nlf": b"a\r\nb",
    "äöü/日本".encode(): "größe".encode(),
    b"percent%20%ff": b"%",
    b"plus+&=#?": b"+",
}
