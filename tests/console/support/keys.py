"""Requests to the key pages."""

from __future__ import annotations

from django.test import Client as Browser
from django.urls import reverse

from console.domain.byte_text import show
from console.models import Cluster


def page_url(key: bytes, view: str, **params: object) -> str:
    from console.web.key_urls import key_url

    return key_url(Cluster(slug="one"), key, view, **params)


def page_of(browser: Browser, key: bytes, view: str = "key", **params: object):
    return browser.get(reverse(view, args=["one"]), {"key": show(key), **params})


def post_to(browser: Browser, key: bytes, view: str, fields: dict[str, object], **params: object):
    url = page_url(key, view, **params)
    return browser.post(url, fields)
