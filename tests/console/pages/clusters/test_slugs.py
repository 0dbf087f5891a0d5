"""The slugs of added connections, which must not collide with those that the console uses."""

from __future__ import annotations

import pytest
from django.urls import resolve, reverse

from console.models import Cluster
from console.pages.clusters.forms import free_slug
from console.serving.first_start import register_connection

pytestmark = pytest.mark.django_db


@pytest.mark.parametrize("name", ["New", "Live"])
def test_connection_named_like_a_page_can_be_edited(name: str) -> None:
    assert resolve(reverse("edit_cluster", args=[free_slug(name)])).url_name == "edit_cluster"


@pytest.mark.parametrize("name", ["local", "existing cluster"])
def test_start_leaves_an_added_connection_of_the_same_name_alone(name: str) -> None:
    added = Cluster.objects.create(name=name, slug=free_slug(name), endpoints="http://b:2379")
    assert register_connection(name, ["http://a:2379"]) != added
