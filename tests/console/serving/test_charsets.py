"""The charsets that a request may name."""

import encodings
from io import BytesIO

from console.serving.handler import Handler


def test_unknown_charsets_in_a_form_are_not_cached() -> None:
    body = (
        b"--a\r\nContent-Disposition: form-data; name*=inpart''x\r\n\r\n1\r\n"
        b"--a\r\nContent-Disposition: form-data; name*=UTF-8''%C3%A9\r\n\r\n2\r\n--a--\r\n"
    )
    headers = [
        (b"content-type", b"multipart/form-data; boundary=a; charset=inheader"),
        (b"content-length", b"%d" % len(body)),
    ]
    scope = {"method": "POST", "path": "/", "headers": headers}
    assert Handler.request_class(scope, BytesIO(body)).POST.dict() == {"é": "2"}
    assert not {"inpart", "inheader"} & vars(encodings)["_cache"].keys()
