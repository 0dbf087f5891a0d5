"""Maps the resource names that `kubectl` accepts to the keys that an apiserver uses."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Final

from kvserver.admin.kubernetes_objects.errors import ObjectError
from kvserver.admin.kubernetes_objects.json_text import Json
from kvserver.admin.kubernetes_objects.table import Resource, table

ETCD_PREFIX: Final = "/registry"
"""The default of an apiserver's option `--etcd-prefix`."""
DEFINITIONS: Final = "apiextensions.k8s.io/customresourcedefinitions"
"""The key path under which an apiserver stores CustomResourceDefinitions."""


def find_resource(word: str, definitions: Callable[[], Iterable[Mapping[str, Json]]]) -> Resource:
    """Return the resource that `word` names, such as `pods`, `pod`, `po` or `deployments.apps`.

    `definitions` reads the CustomResourceDefinitions of the cluster, which are needed only if no
    built-in resource has the name. Raises ObjectError if no resource has the name.
    """
    name, _, group = word.lower().partition(".")
    for resource in _all_resources(definitions):
        names = (resource.plural, resource.kind.lower(), *resource.short_names)
        if name in names and group in ("", resource.group):
            return resource
    raise ObjectError(f'there is no resource type "{word}"')


def _all_resources(definitions: Callable[[], Iterable[Mapping[str, Json]]]) -> Iterator[Resource]:
    yield from table().resources
    for definition in definitions():
        with suppress(KeyError, TypeError):  # an incomplete definition must not hide the others
            yield custom_resource(definition)


def custom_resource(definition: Mapping[str, Json]) -> Resource:
    spec = definition["spec"]
    names = spec["names"]
    return Resource(
        spec["group"],
        names["plural"],
        names["kind"],
        spec["scope"] == "Namespaced",
        f"{spec['group']}/{names['plural']}",
        tuple(names.get("shortNames") or ()),
    )


def resource_of(key: str) -> str:
    """Return the name of the resource under which a key is stored, such as `pods` or
    `crontabs.example.com`, or "" if there is none. The apiserver's prefix usually has one folder,
    but it may have none or two."""
    for prefix_folders in (1, 0, 2):
        folders = key.split("/")[1 + prefix_folders : -1]
        path = "/".join(folders) + "/"
        for resource in table().resources:
            if path.startswith(f"{resource.folder}/"):
                return f"{resource.plural}.{resource.group}".rstrip(".")
        if len(folders) >= 2 and "." in folders[0]:
            group, plural, *_ = folders
            return f"{plural}.{group}"
    return ""


def object_key(resource: Resource, prefix: str, namespace: str, name: str) -> str:
    """Return the etcd key of a Kubernetes object. If `name` is empty, return the key prefix of all
    such objects in `namespace`. If `namespace` is empty too, return the prefix for all
    namespaces."""
    folder = f"{prefix}/{resource.folder}/"
    if resource.is_namespaced and namespace:
        folder += f"{namespace}/"
    return folder + name
