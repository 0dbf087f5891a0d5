"""Decoding of forms: their charsets and escapes."""

import encodings
import tracemalloc
from io import BytesIO
from urllib.parse import parse_qs

import pytest
from django.core.exceptions import TooManyFieldsSent
from django.http import QueryDict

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


def test_form_with_many_escapes_is_decoded_in_little_memory() -> None:
    form = b"a=" + b"%C3%A9" * 100_000
    tracemalloc.start()
    try:
        assert QueryDict(form)["a"] == "é" * 100_000
        assert tracemalloc.get_traced_memory()[1] < 8 * len(form)
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("form", ["", "a&&=&a=b=c", "a+b=%2B+%26;\n", "é=%ff%%4%zz%"])
def test_form_is_decoded_as_by_the_standard_library(form: str) -> None:
    assert dict(QueryDict(form).lists()) == parse_qs(form, keep_blank_values=True)


def test_form_with_too_many_fields_is_rejected() -> None:
    with pytest.raises(TooManyFieldsSent):
        QueryDict("a&" * 1000)
