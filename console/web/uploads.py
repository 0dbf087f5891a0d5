"""Receives files that are too large for one HTTP request.

1. static/upload.js chooses a token that identifies the upload.
2. The script posts the file in pieces to a view that calls `receive_piece`.
3. The script submits the page's `UploadForm`, with the token instead of the file.

The pieces are joined in a file in the data directory, so different console processes can receive
pieces of the same upload."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from django import forms
from django.core.files.uploadedfile import UploadedFile
from django.http import HttpRequest, HttpResponse, JsonResponse

from console.domain.byte_size import bytesize
from console.domain.disk_space import room_in
from console.jobs import partial_uploads
from console.web.forms import Form


class _Upload(Form):
    """The fields that identify an upload. The browser chooses the `token`. `size` is the size of
    the whole file in bytes."""

    token = forms.RegexField(r"\A[0-9a-f]{32}\Z")
    name = forms.CharField()
    size = forms.IntegerField(min_value=1)


class _Piece(_Upload):
    offset = forms.IntegerField(min_value=0)
    piece = forms.FileField()


def receive_piece(request: HttpRequest, bytes_max: int) -> HttpResponse:
    """Store one piece of a file of up to `bytes_max`. Pieces must arrive in order, and may be
    repeated. The response has status 204, or is JSON with an `error` for the user."""
    given = _Piece.posted(request).cleaned_or_raise()
    offset = given["offset"]
    piece = given["piece"]
    size_bytes = max(given["size"], offset + piece.size)
    if size_bytes > bytes_max:
        return _error(f"The file is larger than {bytesize(bytes_max)}.", 413)
    path = partial_uploads.path_of(request.user.pk, given["token"])
    try:
        if offset == 0:
            partial_uploads.create(path)
        if not path.exists() or offset > path.stat().st_size:
            return _error("The upload has expired. Try again.", 409)
        if not room_in(path.parent).fits(size_bytes - offset):
            path.unlink()
            return _error("The console's disk doesn't have enough free space for this file.", 507)
        with path.open("r+b") as file:
            file.seek(offset)
            file.writelines(piece.chunks())
    except OSError as error:
        return _error(f"The file couldn't be saved: {error.strerror}.", 507)
    return HttpResponse(status=204)


def _error(text: str, status: int) -> HttpResponse:
    return JsonResponse({"error": text}, status=status)


class UploadForm(Form):
    """A form whose `file` is either posted with it, or has been uploaded in pieces."""

    file = forms.FileField()

    def __init__(self, request: HttpRequest, *args: Any, **options: Any) -> None:
        super().__init__(request, *args, **options)
        upload = _Upload.posted(request)
        if upload.is_valid():
            with suppress(FileNotFoundError):  # the form reports the missing file
                self._take_upload(**upload.cleaned_data)

    def _take_upload(self, token: str, name: str, size: int) -> None:
        path = partial_uploads.path_of(self.request.user.pk, token)
        if path.stat().st_size == size:
            # Django closes the request's files after the response.
            self.files["file"] = UploadedFile(path.open("rb"), name, size=size)
        path.unlink()
